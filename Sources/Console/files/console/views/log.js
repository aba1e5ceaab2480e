// The newest entries of a log as they come, older ones by pages, and a form that appends one.
// The entries of an inbox have ids and states. They can change, so each event reads the shown ones again.
import { complain, follow, get, pause, send } from '../api.js'
import { arrange, button, h, setText } from '../parts.js'
import { drawValue } from '../value.js'
import { clock, day, now, number } from '../words.js'

const pageEntries = 20
// Each entry is a row of the page, and more rows make it slow.
const entriesMax = 1000
const drawEveryMs = 100

function drawRow(entry) {
  // An offset begins with the time of its append. An imported entry is older, and an inbox says so in `time`.
  const time = entry.time ?? Number(entry.offset.split('_')[0])
  const date = day(time) !== day(now()) && h('div', h('small', day(time)))
  const id = entry.id !== undefined && [', id ', h('span.m.id', entry.id)]
  const state = entry.state && h('div', h('small', h(`span.state.${entry.state}`, entry.state), id))
  return h('tr', { title: `Offset ${entry.offset}` },
    h('td.dim.when', clock(time), date), h('td', h('div.json.m', drawValue(entry)), state))
}

// `parse` keeps a number of 16 digits as text. Only an inbox has a revision, so other logs give NaN.
const revisionOf = ({ revision }) => Number(revision?.rawJSON ?? revision)

// In a cluster, a page may be older than an event that came before it.
function isBehind(page, event) {
  if (revisionOf(page) !== revisionOf(event)) return revisionOf(page) < revisionOf(event)
  return event.event === 'Appended' && event.offset > (page.entries[0]?.offset ?? '')
}

// `onOutdated` gets the key when the log's count may have changed without an append.
export function logEntries(table, key, signal, onOutdated) {
  // Newest first, without gaps. A new entry pushes the oldest out when there are `capacity` of them.
  let entries = []
  let capacity = pageEntries
  let hasOlder = false
  let drawing
  // These are for an inbox. `lastChange` is its newest event, and is null for other logs.
  let lastChange = null
  let isOutdated = false
  let isReading = false
  const unread = h('small.unread-count')
  const list = h('tbody'), wrong = h('p.wrong', { role: 'alert' })
  const text = h('input.m', { name: 'entry', required: true, placeholder: '{"text":"Hello"}', 'aria-label': 'A new entry, as JSON',
    autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' })
  const name = encodeURIComponent(key)
  const older = button('Show older', () => {
    capacity = lastChange ? Math.min(entries.length + pageEntries, entriesMax) : entriesMax
    if (lastChange) keepInboxCurrent()
    else loadPage()
  })
  const full = h('p.dim', `These are the newest ${number(entriesMax)} entries. A client can read older ones.`)
  const footer = h('div', older, full)

  function draw() {
    drawing = null
    for (const entry of entries) entry.row ??= drawRow(entry)
    arrange(list, entries.map((entry) => entry.row))
    footer.hidden = !hasOlder
    older.hidden = entries.length === entriesMax
    full.hidden = !older.hidden
  }

  function show(newest) {
    if (newest.length > capacity) hasOlder = true
    entries = newest.slice(0, capacity)
    drawing ??= setTimeout(draw, drawEveryMs)
  }

  async function loadPage() {
    const last = entries.at(-1)
    try {
      const page = await get(`/${table}/entries/${name}?limit=${pageEntries}${last ? `&before=${last.offset}` : ''}`)
      const oldest = entries.at(-1)
      // The list has another end by now, so this page would leave a gap. An inbox reads its own pages.
      if (last && last !== oldest || lastChange) return
      hasOlder = page.more
      show([...entries, ...page.entries.filter(({ offset }) => !oldest || offset < oldest.offset)])
    } catch (error) {
      onFailure(error)
    }
  }

  function onFailure(error) {
    // The key's panel says that the log is gone.
    if (error.status !== 404) complain(error)
  }

  async function readInbox() {
    const change = lastChange, wanted = capacity
    let page = await get(`/${table}/entries/${name}?limit=${wanted}`)
    if (isBehind(page, change)) isOutdated = true
    const current = [...page.entries]
    // A page of long entries ends early.
    while (page.more && current.length < wanted) {
      page = await get(`/${table}/entries/${name}?limit=${wanted - current.length}&before=${current.at(-1).offset}`)
      current.push(...page.entries)
    }
    if (!lastChange) return
    // An entry that has not changed keeps its row, where text may be selected.
    const shown = new Map(entries.map((entry) => [entry.offset + entry.state, entry]))
    hasOlder = page.more
    show(current.map((entry) => shown.get(entry.offset + entry.state) ?? entry))
  }

  // One read is in flight at a time, so an old reply never replaces a newer one.
  async function keepInboxCurrent() {
    isOutdated = true
    if (isReading) return
    isReading = true
    while (isOutdated && lastChange && !signal.aborted) {
      isOutdated = false
      await readInbox().catch(onFailure)
      await pause(drawEveryMs)
    }
    isReading = false
  }

  function onInboxChange(change) {
    lastChange = change
    setText(unread, `${number(change.unread)} unread`)
    keepInboxCurrent()
  }

  function onControl(message) {
    if (!revisionOf(message)) return
    // The first message of a stream reports no change.
    if (lastChange) onOutdated(key)
    onInboxChange(message)
  }

  function onEvent(event) {
    if (revisionOf(event)) return onInboxChange(event)
    const isNewest = !entries.length || event.offset > entries[0].offset
    if (event.event === 'Appended' && isNewest) show([event, ...entries])
  }

  function onStart() {
    capacity = pageEntries
    hasOlder = false
    lastChange = null
    setText(unread, '')
    show([])
    loadPage()
  }

  draw()
  // The stream overlaps the first page, so that no entry falls between them.
  follow(`/${table}/subscribe/${name}?from=-${pageEntries}&states=true`, signal, onEvent, onStart, onControl)

  async function onsubmit(event) {
    event.preventDefault()
    try {
      JSON.parse(text.value)
      await send('POST', `/${table}/append/${name}`, { body: `{"value":${text.value}}` })
      text.value = ''
      setText(wrong, '')
    } catch (error) {
      setText(wrong, error instanceof SyntaxError ? 'This is not valid JSON. Strings need "quotes".' : `${error.message}.`)
    }
  }
  const form = h('form.row.append', { onsubmit }, text, h('button', 'Append'))
  const section = h('section.stack.tight', h('div', h('h2', 'Newest entries'), unread),
    form, wrong, h('table.events.entries', list), footer)
  return Object.assign(section, { form })
}
