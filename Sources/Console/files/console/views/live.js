// Why did she not get it? The address holds the search, as in #live/app:51 or #live/orders/51/*.
import { every } from '../api.js'
import { eventsMax, explain, find } from '../findings.js'
import { arrange, h, headline, setText } from '../parts.js'
import { count, decoded, moment, now, number, sentence } from '../words.js'
import { changeList, connectionList, eventList, searchAddress } from './live-lists.js'

const refreshMs = 3000
const typingMs = 250
// A user who is subscribed now may have missed something this long ago.
const recentMs = 15 * 60_000

const verbs = { refused: 'was refused', ended: 'lost a stream', lagged: 'read too slowly' }

// Each of these returns the heading, and the line under it.
const headlines = { all: headlineForAll, address: headlineForAddress, user: headlineForUser, topic: headlineForTopic }

function subscriberCountText({ streams, unlisted }) {
  if (unlisted) return `At least ${count(streams.length, 'subscriber')}`
  return streams.length ? count(streams.length, 'subscriber') : 'No subscribers'
}

function headlineForAll(found) {
  return [`${subscriberCountText(found)}.`, 'Did somebody miss an event? Search for their id, or for the topic.']
}

function headlineForAddress({ subject, connections, events: [last] }) {
  return [
    `${subject} has ${count(connections.length, 'connection')}.`,
    last ? `A client ${verbs[last.kind]} at ${moment(last.time)}.` : 'The node remembers no refusal of it.',
  ]
}

function headlineForUser({ subject, streams, likely, events: [last] }) {
  if (likely && !last) {
    return [`${subject} is not subscribed.`, `A refusal without a user may be theirs. ${explain(likely)}`]
  }
  if (!streams.length && !last) {
    return [`${subject} is not subscribed.`, 'The node remembers no refusal of this user. Type the whole id, as in the token’s sub.']
  }
  if (!streams.length) {
    return [`${subject} ${verbs[last.kind]} at ${moment(last.time)}, and is not subscribed.`, explain(last)]
  }
  if (last && now() - last.time < recentMs) {
    return [`${subject} is subscribed, but ${verbs[last.kind]} at ${moment(last.time)}.`, explain(last)]
  }
  const topics = new Set(streams.flatMap((stream) => stream.topics))
  const lastEvent = Math.max(...streams.map((stream) => stream.last_event ?? 0))
  const sent = lastEvent ? `The last event was sent at ${moment(lastEvent)}.` : 'No event was sent yet.'
  return [
    `${subject} is subscribed to ${topics.size === 1 ? streams[0].topics[0] : 'several topics'}.`,
    `${sent} If one is missing, check what the token may read, and choose the topic to see what was written.`,
  ]
}

function headlineForTopic(found) {
  const { own, others } = found.changes
  const has = `${found.subject} has ${subscriberCountText(found).toLowerCase()}`
  if (own.unknown) return [`${has}.`, `Its last change is not known. ${sentence(own.unknown)}`]
  const last = own.records[0]
  const other = others?.records?.[0]
  const heading = last ? `${has}, and was last written at ${moment(last.timestamp)}.` : `${has}, and no record.`
  if (other && other.timestamp > (last?.timestamp ?? 0)) {
    const what = other.sharedIDs ? 'A write went to a similar key' : 'The table’s last write went to another key'
    return [heading, `${what}: ${other.table}/${other.key}, at ${moment(other.timestamp)}.`]
  }
  return [heading, 'Messages and deleted keys leave no record, so they do not show here.']
}

function gapsOf({ silent, unlisted, hasOlderEvents }) {
  const gaps = []
  if (silent.length) gaps.push(`The rows of ${silent.join(', ')} are missing, because they did not answer.`)
  if (unlisted) gaps.push(`This leaves out ${count(unlisted, 'connection')}.`)
  if (hasOlderEvents) gaps.push(`Only the last ${number(eventsMax)} refusals and endings were read.`)
  if (unlisted || hasOlderEvents) gaps.push('A search for a user or a topic looks at all.')
  return gaps.join(' ')
}

export function show(container, { signal, path }) {
  const head = headline('Live')
  const search = h('input.m', {
    type: 'search', value: decoded(path.join('/')), placeholder: 'User id, topic or address  ( / )',
    'aria-label': 'Search for a user, a topic or an address', spellcheck: 'false', autocapitalize: 'off', oninput,
  })
  const gaps = h('p.note', { hidden: true })
  const lists = h('div.findings')
  const events = eventList('Refusals and endings')
  const nameless = eventList('Refusals without a user',
    'One of these may be theirs. With a wrong origin, a bad signature or no token, the node can’t tell who asks.')
  const connections = connectionList(start)
  const ownChanges = changeList('Last written in this topic', 'No key matches it.')
  const otherChanges = changeList('Similar and recent keys of its table', 'The table has no other key.')
  // The box comes first, so that it stays in place while the heading changes.
  container.append(search, h('div.stack', head, gaps), lists)

  function draw(found) {
    head.setLines(...headlines[found.kind](found))
    setText(gaps, gapsOf(found))
    gaps.hidden = !gaps.textContent
    const shown = new Map([[events, found.events], [connections, found.connections]])
    if (found.nameless?.length) shown.set(nameless, found.nameless)
    if (found.changes) shown.set(ownChanges, found.changes.own)
    if (found.changes?.others) shown.set(otherChanges, found.changes.others)
    events.mayFold = found.kind !== 'user'
    for (const [list, rows] of shown) list.show(rows)
    const order = [ownChanges, otherChanges, events, connections, nameless]
    arrange(lists, order.filter((list) => shown.has(list)))
  }

  let searching
  let typing
  function stop() {
    clearTimeout(typing)
    searching?.abort()
  }

  function start() {
    stop()
    if (signal.aborted) return
    const text = search.value.trim()
    history.replaceState(null, '', searchAddress(text))
    searching = new AbortController()
    const current = searching.signal
    every(refreshMs, current, async () => {
      try {
        const found = await find(text)
        if (!current.aborted) draw(found)
      } catch (error) {
        if (error.status !== 400 || current.aborted) throw error
        stop()
        head.setLines('The node can’t search for this.', sentence(error.message))
        lists.replaceChildren()
      }
    })
  }

  function oninput() {
    stop()
    typing = setTimeout(start, typingMs)
  }

  addEventListener('keydown', (event) => {
    if (event.key !== '/' || event.target === search) return
    event.preventDefault()
    search.focus()
    search.select()
  }, { signal })
  signal.addEventListener('abort', stop)
  start()
}
