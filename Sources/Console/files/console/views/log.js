// The newest entries of a log as they come, older ones by pages, and a form that appends one.
import { complain, follow, get, send } from '../api.js'
import { arrange, button, h, setText } from '../parts.js'
import { drawValue } from '../value.js'
import { clock, day, now, number } from '../words.js'

const pageEntries = 20
// Each entry is a row of the page, and more rows make it slow.
const entriesMax = 1000
const drawEveryMs = 100

function drawRow(entry) {
  // An offset begins with the time of its entry.
  const time = Number(entry.offset.split('_')[0])
  const date = day(time) !== day(now()) && h('div', h('small', day(time)))
  return h('tr', { title: `Offset ${entry.offset}` }, h('td.dim.when', clock(time), date), h('td.json.m', drawValue(entry)))
}

export function logEntries(table, key, signal) {
  // Newest first, without gaps. A new entry pushes the oldest out when there are `capacity` of them.
  let entries = []
  let capacity = pageEntries
  let hasOlder = false
  let drawing
  const list = h('tbody'), wrong = h('p.wrong', { role: 'alert' })
  const text = h('input.m', { name: 'entry', required: true, placeholder: '{"text":"Hello"}', 'aria-label': 'A new entry, as JSON',
    autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' })
  const name = encodeURIComponent(key)
  const older = button('Show older', () => {
    capacity = entriesMax
    loadPage()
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
      // The list has another end by now, so this page would leave a gap.
      if (last && last !== oldest) return
      hasOlder = page.more
      show([...entries, ...page.entries.filter(({ offset }) => !oldest || offset < oldest.offset)])
    } catch (error) {
      // The key's panel says that the log is gone.
      if (error.status !== 404) complain(error)
    }
  }

  function onEvent(event) {
    const isNewest = !entries.length || event.offset > entries[0].offset
    if (event.event === 'Appended' && isNewest) show([event, ...entries])
  }

  function onStart() {
    capacity = pageEntries
    hasOlder = false
    show([])
    loadPage()
  }

  draw()
  // The stream overlaps the first page, so that no entry falls between them.
  follow(`/${table}/subscribe/${name}?from=-${pageEntries}`, signal, onEvent, onStart)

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
  const section = h('section.stack.tight', h('h2', 'Newest entries'), form, wrong, h('table.events.entries', list), footer)
  return Object.assign(section, { form })
}
