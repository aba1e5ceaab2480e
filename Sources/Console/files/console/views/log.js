// The newest entries of a log as they come, and a form that appends one.
import { follow, send } from '../api.js'
import { arrange, h, say } from '../parts.js'
import { drawValue } from '../value.js'
import { clock } from '../words.js'

const entriesShown = 20
const drawEveryMs = 100

export function logEntries(table, key, signal) {
  let entries = [], drawing
  const list = h('tbody'), wrong = h('p.wrong', { role: 'alert' })
  const text = h('input.m', { name: 'entry', required: true, placeholder: '{"text":"Hello"}', 'aria-label': 'A new entry, as JSON',
    autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' })
  const name = encodeURIComponent(key)

  function draw() {
    drawing = null
    // An offset begins with the time of its entry.
    arrange(list, entries.map((entry) => entry.row ??= h('tr', { title: `Offset ${entry.offset}` },
      h('td.dim.when', clock(+entry.offset.split('_')[0])), h('td.json.m', drawValue(entry)))))
  }
  function show(newest) {
    entries = newest.slice(0, entriesShown)
    drawing ??= setTimeout(draw, drawEveryMs)
  }
  follow(`/${table}/subscribe/${name}?from=-${entriesShown}`, signal,
    (event) => event.event === 'Appended' && show([event, ...entries]), () => show([]))

  async function onsubmit(event) {
    event.preventDefault()
    try {
      JSON.parse(text.value)
      await send('POST', `/${table}/append/${name}`, { body: `{"value":${text.value}}` })
      text.value = ''
      say(wrong, '')
    } catch (error) {
      say(wrong, error instanceof SyntaxError ? 'This is not valid JSON. Strings need "quotes".' : `${error.message}.`)
    }
  }
  const form = h('form.row.append', { onsubmit }, text, h('button', 'Append'))
  return Object.assign(h('section.stack.tight', h('h2', 'Newest entries'), form, wrong, h('table.events.entries', list)), { form })
}
