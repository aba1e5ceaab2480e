// Pusher's channels on all nodes, the members of one, and events as they pass: /dashboard#channels/presence-room.
import { every, follow, get } from '../api.js'
import { button, command, h, headline, rowHead, section, setText, table } from '../parts.js'
import { clip, clock, count, now, number } from '../words.js'

const rowsMax = 100, eventsShown = 20, textMax = 300
const kinds = { 'private-encrypted-': 'encrypted', 'private-': 'private', 'presence-': 'presence', '#': 'one user', '': 'public' }
const kindOf = (name) => Object.entries(kinds).find(([prefix]) => name.startsWith(prefix))[1]
const link = (name) => h('a.m', { href: `#channels/${encodeURIComponent(name)}` }, name)
const text = (value) => clip(typeof value === 'string' ? value : JSON.stringify(value) ?? '', textMax)

export function show(container, { signal, path }) {
  const name = decodeURIComponent(path[0] ?? ''), head = headline(name || 'Channels')
  let draw
  container.append(head)
  every(2000, signal, async () => {
    const { app, channels } = await get(`/admin/channels?prefix=${encodeURIComponent(name)}`)
    if (!app) return head.nextSibling ?? showOff(head, container)
    draw ??= name ? showOne(head, container, name, signal) : showAll(head, container, app, signal)
    await draw(channels)
  })
}

function showOff(head, container) {
  head.setLines('Pusher’s protocol is off.', 'With it, Pusher’s SDKs and Laravel Echo work with this node.')
  container.append(h('div.frame.stack', h('h2', 'Start the node with your app’s values'),
    command('PUSHER_APP_ID=1 PUSHER_APP_KEY=my-key PUSHER_APP_SECRET=$SECRET needletail'),
    h('p', h('a', { href: '/docs/pusher' }, 'Use Pusher’s SDKs and Laravel Echo'))))
}

function showAll(head, container, app, signal) {
  let all = []
  const more = h('p.dim')
  const search = h('input.m', { type: 'search', placeholder: 'Name', 'aria-label': 'Search the channels', spellcheck: 'false', oninput: draw })
  const list = table('Channels', ['Name', 'Kind', 'Connections>', 'Members>'], ([name, { subscription_count, user_count }]) => [
    rowHead(link(name)), h('td', kindOf(name)), h('td.r', number(subscription_count)),
    h('td.r', user_count === undefined ? h('span.dim', '–') : number(user_count)),
  ], 'No channel matches.')
  container.append(h('div.stack', search, list, more), events('/pusher/subscribe', signal))

  function draw() {
    const found = all.filter(([name]) => name.includes(search.value))
    list.show(found.slice(0, rowsMax))
    setText(more, found.length > rowsMax ? `The ${rowsMax} largest of ${number(found.length)}. Search to see others.` : '')
  }
  return (channels) => {
    all = Object.entries(channels).sort(([a, one], [b, other]) => other.subscription_count - one.subscription_count || (a < b ? -1 : 1))
    head.setLines(all.length ? `${count(all.length, 'channel')} in use.` : 'No channel is in use.', `Pusher’s clients connect with the key ${app.key}. The app’s id is ${app.id}.`)
    draw()
  }
}

function showOne(head, container, name, signal) {
  const hasMembers = kindOf(name) === 'presence'
  const members = table('Members', ['User', 'Info'], ({ user_id, user_info }) =>
    [rowHead(text(user_id)), h('td.m.long', text(user_info))], 'No members.')
  container.append(h('p', h('a', { href: '#channels' }, 'All channels')), hasMembers ? section('Members', members) : '',
    events(`/pusher/subscribe/${encodeURIComponent(name)}`, signal))
  return async (channels) => {
    head.setLines(name, `${count(channels[name]?.subscription_count ?? 0, 'connection')}. Kind: ${kindOf(name)}.`)
    if (!hasMembers) return
    const records = await get(`/pusher/store?limit=1000&prefix=${encodeURIComponent(`member/{${name}}/`)}`)
    members.show(Object.values(records).map((record) => record.value))
  }
}

// The newest events. They are drawn four times a second, however many come.
function events(path, signal) {
  let newest = [], isPaused = false, serial = 0
  const list = table('Events', ['Event', 'Channel', 'Data', 'Time>'], ({ name, channel, data, time }) =>
    [rowHead(name), h('td.long', link(channel)), h('td.m.long', h('span.now', data)), h('td.r.dim', clock(time))],
  'Subscribed. The next event appears here.')
  const toggle = button('Pause', () => setText(toggle, (isPaused = !isPaused) ? 'Resume' : 'Pause'), '.link')
  follow(`${path}?initial=false`, signal, ({ event, key, value }) => {
    // Keys with a slash are the node's own.
    if (event !== 'Published' || key.includes('/')) return
    const { event: name = 'message', data = value.value } = value.value ?? {}
    newest = [{ name: text(name), channel: key, data: text(data), time: now(), serial: serial++ }, ...newest.slice(0, eventsShown - 1)]
  })
  every(250, signal, () => isPaused || list.show(newest))
  return h('section.stack', h('div.row.apart', h('h2', 'Events'), toggle), list)
}
