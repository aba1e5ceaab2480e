// A record's value as coloured text. What differs from the value before is lit.
import { h } from './parts.js'
import { bytes, clip, number } from './words.js'

const isPlain = (value) => value === null || typeof value !== 'object' || JSON.isRawJSON?.(value)
const member = (value, name) => !isPlain(value) && Object.hasOwn(value, name) ? value[name] : undefined
const textOf = (value, max) => JSON.stringify(typeof value === 'string' ? clip(value, max) : value)
const isSame = (a, b) => a === b || Boolean(a?.rawJSON) && a.rawJSON === b?.rawJSON

// A value may have megabytes. These bounds keep the drawing of one short.
const inRow = { parts: 14, letters: 160 }
const inPanel = { parts: 600, letters: 20_000, isWide: true }

function draw(value, old, isLit, budget, indent) {
  if (isPlain(value)) {
    const text = textOf(value, Math.max(40, budget.letters))
    budget.letters -= text.length
    return h(`span.${typeof value === 'string' ? 's' : 'n'}${isLit && !isSame(value, old) ? '.now' : ''}`, text)
  }
  const isList = Array.isArray(value), names = isList ? value : Object.keys(value)
  const made = h('span', isList ? '[' : '{'), inner = budget.isWide ? `\n${indent}  ` : ''
  for (let at = 0; at < names.length; at++) {
    made.append(at ? `,${inner || ' '}` : inner)
    if (budget.parts-- <= 0) {
      made.append(h('span.k', `… ${number(names.length - at)} more`))
      break
    }
    const name = isList ? at : names[at]
    if (!isList) made.append(h('span.k', budget.isWide ? textOf(name, 200) : clip(name, 40)), budget.isWide ? ': ' : ':')
    made.append(draw(value[name], member(old, name), isLit, budget, `${indent}  `))
  }
  made.append(budget.isWide && names.length ? `\n${indent}` : '', isList ? ']' : '}')
  return made
}

// `before` is the record that was shown, null for a key that is new, and undefined if nothing is to be lit.
export function drawValue(record, before, isWide) {
  if (record.too_long) return h('span.k', 'Too large to show. Redis clients can read it.')
  if (!('value' in record)) return h('span.k', 'changed')
  if (record.type === 'log') {
    const { count: entries, bytes: size, closed } = record.value
    return h('span', h('span.k', closed ? 'a closed log of ' : 'a log of '),
      h(`span.n${before !== undefined ? '.now' : ''}`, `${number(entries)} ${entries === 1 ? 'entry' : 'entries'}`), h('span.k', `, ${bytes(size)}`))
  }
  const shown = draw(record.value, before?.value, before !== undefined, { ...isWide ? inPanel : inRow }, '')
  if (!record.encoding) return shown
  return h('span', h('span.k', `${bytes(Math.floor(record.value.replace(/=+$/, '').length * 3 / 4))} in base64 `), shown)
}

// One line about an event: "gate B42 → B44".
export function describe({ event, value: record, changes }, before) {
  if (event !== 'Updated') return event.toLowerCase()
  const brief = (value) => value === undefined ? 'none' : typeof value === 'string' ? clip(value, 40)
    : isPlain(value) ? textOf(value) : Array.isArray(value) ? '[…]' : '{…}'
  const some = (names, line) => names.slice(0, 3).map((name) => `${clip(name, 40)} ${line(name)}`).join(', ')
  if (changes) return some(Object.keys(changes), (name) => changes[name] === null ? 'removed' : brief(changes[name]))
  const value = record?.value, old = before?.value
  if (value === undefined || record.encoding) return 'written'
  if (record.type === 'log') return 'a log'
  if (isPlain(value)) return old === undefined ? brief(value) : `${brief(old)} → ${brief(value)}`
  if (Array.isArray(value)) return `a list of ${number(value.length)}`
  if (old === undefined) return some(Object.keys(value), (name) => brief(value[name])) || 'written'
  const changed = Object.keys({ ...isPlain(old) ? {} : old, ...value })
    .filter((name) => JSON.stringify(member(old, name)) !== JSON.stringify(member(value, name)))
  return some(changed, (name) => `${brief(member(old, name))} → ${brief(member(value, name))}`) || 'written again'
}
