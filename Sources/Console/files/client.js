// Watches one topic in letters that can be read from the other end of a room. The address carries the
// topic, /client?topic=flights/LH454, so the page can be put on a wall and left there.
import { watch } from '/needletail.js'
import { one, element } from './page.js'

const eventsMax = 8
const keysMax = 200
const topic = new URLSearchParams(location.search).get('topic') || ''
const isMany = topic.endsWith('*')
const shown = new Map()
const lit = new Set()
let changedAt, stop, isDue = false

const text = (value) => typeof value === 'string' ? value : JSON.stringify(value)
const isObject = (value) => value !== null && typeof value === 'object' && !Array.isArray(value)

// One key shows its members. Of many keys each shows its values, without their names.
function rows(key, value) {
  if (!isObject(value)) return [[isMany ? key : '', text(value)]]
  if (isMany) return [[key, Object.values(value).map(text).join(' ')]]
  return Object.entries(value).map(([name, part]) => [name, text(part)])
}

// Once for all that came since the last frame.
function draw() {
  isDue = false
  const names = [...shown.keys()]
  if (isMany) names.sort()
  one('#value').classList.toggle('many', isMany)
  one('#value').replaceChildren(...names.slice(0, keysMax).flatMap((name) =>
    [element('dt', '', name), element('dd', '', element('span', lit.has(name) ? 'now' : '', shown.get(name)))]))
  lit.clear()
}

function log(what, note) {
  const time = element('td', 'dim when', new Date().toLocaleTimeString('en-GB'))
  one('#events').prepend(element('tr', '', time, element('td', '', what), element('td', 'r dim', note)))
  while (one('#events').children.length > eventsMax) one('#events').lastChild.remove()
}

function update({ event, key, value, initial, changes, version }) {
  // A long hash, set or sorted set: what was changed is all there is to show.
  if (changes && !value) return log(`${key} ${text(changes)}`, `version ${version}`)
  const now = value ? rows(key, value.value) : []
  const changed = now.filter(([name, part]) => shown.get(name) !== part)
    .map(([name, part]) => [name, shown.has(name) ? `${shown.get(name)} →` : '', part].filter(Boolean).join(' '))
  if (!initial) {
    changedAt = Date.now()
    for (const [name, part] of now) if (shown.get(name) !== part) lit.add(name)
    if (value) log(changed.join(', ') || `${key} was written again`, `version ${value.version}`)
    else log(`${key} is gone`, event.toLowerCase())
  }
  if (isMany) shown.delete(key)
  else shown.clear()
  for (const [name, part] of now) shown.set(name, part)
  if (!isDue) requestAnimationFrame(draw)
  isDue = true
}

const states = {
  live: 'Subscribed.',
  away: 'Not connected. This is the last known state; the page reconnects automatically.',
}

function begin(token) {
  stop?.()
  stop = watch(`/subscribe?topic=${encodeURIComponent(topic)}`, update, {
    token,
    onState(state, error) {
      one('#state').textContent = states[state] || error.message
      one('#sign').hidden = error?.status !== 401 && error?.status !== 403
    },
  })
}

if (topic) {
  const [table] = topic.split('/', 1)
  document.title = `${topic} · Needletail`
  one('#watch').topic.value = one('#topic').textContent = topic
  one('#code').textContent = `import { watch } from '${location.origin}/needletail.js'\nwatch('/subscribe?topic=${encodeURI(topic)}', console.log)`
  one('#more').hidden = false
  if (topic !== `${table}/*`) {
    one('#wider').textContent = `Watch all ${table}`
    one('#wider').href = `/client?topic=${encodeURIComponent(`${table}/*`)}`
    one('#wider').hidden = false
  }
  // The token stays in this page and is not written anywhere.
  one('#sign').addEventListener('submit', (event) => {
    event.preventDefault()
    begin(event.target.token.value)
  })
  begin()
  setInterval(() => {
    if (!changedAt) return
    const seconds = Math.floor((Date.now() - changedAt) / 1000)
    one('#when').textContent = seconds < 1 ? 'Changed now' : `Changed ${seconds} s ago`
  }, 500)
}
