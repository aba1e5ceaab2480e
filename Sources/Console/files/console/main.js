// The frame of the console: the navigation, and the view that the address names, as in /dashboard#keys/flights.
// A view exports `show(container, { me, signal, path })`. The signal ends its requests when the user leaves it.
import { one } from '/assets/page.js'
import { get, pause, request, toLogin } from './api.js'
import { startMenu } from './menu.js'
import { button, h, notice } from './parts.js'
import { pulse, silentNodes, startPulse } from './pulse.js'
import { whoAmI } from './session.js'
import { number } from './words.js'
import * as admin from './views/admin.js'
import * as apiKeys from './views/api-keys.js'
import * as channels from './views/channels.js'
import * as cluster from './views/cluster.js'
import * as files from './views/files.js'
import * as hooks from './views/hooks.js'
import * as keys from './views/keys.js'
import * as live from './views/live.js'
import * as overview from './views/overview.js'
import * as usage from './views/usage.js'

let me
while (!me) {
  try {
    me = await whoAmI() ?? await toLogin()
  } catch (error) {
    notice('silent', `${location.host} can't sign you in yet.`, `${error.message}. The page keeps trying.`)
    await pause(2000)
  }
}
me = { ...me, isAdmin: me.name === 'admin' }

const hasAny = (path, field) => async () => {
  const reply = await get(path)
  return reply[field].length > 0
}

async function hasPusher() {
  // No channel's name begins with this, so the reply is short.
  const { app } = await get('/admin/channels?prefix=~')
  return Boolean(app)
}

async function hasPeers() {
  const members = await get('/membership?detail=1')
  return Object.keys(members).length > 1
}

// A view with `isUsed` is folded away until that says yes.
const views = [
  { group: 'Watch', name: 'overview', title: 'Overview', ...overview },
  { group: 'Watch', name: 'live', title: 'Live', ...live, isForAdmin: true, figure: () => number(pulse.metrics.subscribers.open) },
  { group: 'Watch', name: 'channels', title: 'Channels', ...channels, isForAdmin: true, isUsed: hasPusher },
  { group: 'Watch', name: 'hooks', title: 'Hooks', ...hooks, isUsed: hasAny('/admin/hooks?limit=1', 'hooks') },
  { group: 'Data', name: 'keys', title: 'Keys', ...keys, figure: () => number(pulse.metrics.key_count) },
  { group: 'Data', name: 'files', title: 'Files', ...files, isUsed: hasAny('/file/?limit=1', 'entries') },
  { group: 'Manage', name: 'api-keys', title: 'API keys', ...apiKeys, isUsed: hasAny('/apikeys', 'api_keys') },
  { group: 'Manage', name: 'usage', title: 'Usage', ...usage, isUsed: hasAny('/usage?period=day', 'usage') },
  { group: 'Manage', name: 'cluster', title: 'Cluster', ...cluster, isForAdmin: true, figure: livingNodes, isUsed: hasPeers },
  { group: 'Manage', name: 'admin', title: 'Admin', ...admin, isForAdmin: true },
].filter((view) => me.isAdmin || !view.isForAdmin)

function livingNodes() {
  const all = pulse.nodes.length, silent = silentNodes().length
  return silent ? `${all - silent} of ${all}` : `${all}`
}

async function signOut() {
  leaving.abort()
  try {
    await request('POST', '/logout', {})
  } catch (error) {
    open()
    return notice('refused', 'You are still signed in.', `${error.message}. Try again.`)
  }
  toLogin('')
}

let leaving
function open() {
  const [name, ...path] = location.hash.slice(1).split('/')
  const view = views.find((view) => view.name === name) ?? views[0], isFirst = !leaving
  leaving?.abort()
  leaving = new AbortController()
  notice('refused')
  markInMenu(view)
  document.title = `${view.title} · Needletail`
  const container = h('div.view')
  one('#view').replaceChildren(container)
  view.show(container, { me, signal: leaving.signal, path })
  scrollTo(0, 0)
  if (!isFirst) one('h1', container).focus({ preventScroll: true })
}

const markInMenu = startMenu(one('.side nav'), views, me)
one('.who').append(
  h('span', location.host, h('br'), me.isLocal ? 'Local mode: you are the admin' : ['Signed in as ', h('b', me.name)],
    h('br'), me.email && [me.email, h('br')]),
  h('a', { href: '/docs' }, 'Docs'), me.isLocal ? '' : button('Sign out', signOut, '.link'))
if (me.isAdmin) startPulse()
addEventListener('hashchange', open)
open()
