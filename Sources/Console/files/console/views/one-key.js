// The panel of one key: its value, its last events, and the form that writes it.
import { complain, every, get, send } from '../api.js'
import { button, choice, guarded, h, setText } from '../parts.js'
import { ownSpace, pathOf } from '../records.js'
import { describe, drawValue } from '../value.js'
import { clip, clock, count, moment, now } from '../words.js'
import { logEntries } from './log.js'

const eventsShown = 6
// A text field with more than this makes the page slow.
const editLettersMax = 256 * 1024
const lifetimes = { 'Never': '', 'In 1 minute': '1m', 'In 1 hour': '1h', 'In 1 day': '1d', 'In 7 days': '7d', 'In 30 days': '30d' }

// The value of a record, indented. Parsing would round its numbers, so each goes through as its index in a list.
function valueText(record) {
  const numbers = []
  const swap = (text, change) =>
    text.replace(/("[^"\\]*(?:\\.[^"\\]*)*")|-?\d[\d.eE+-]*/g, (token, string) => string ?? change(token))
  const { value } = JSON.parse(swap(record, (source) => numbers.push(source) - 1))
  return swap(JSON.stringify(value, null, 2), (index) => numbers[index])
}

// What the form begins with. A private space has bytes with a content type, and a table has JSON.
async function draftOf(table, key, record) {
  const reply = await send('GET', pathOf(table, key)), tag = reply.headers.get('ETag')
  if (table !== ownSpace) {
    const source = await reply.text(), { value, expires_at } = JSON.parse(source)
    return { tag, expires_at, text: valueText(source), mayBeCollection: typeof value === 'object' }
  }
  const data = new Uint8Array(await reply.arrayBuffer()), text = new TextDecoder('utf-8', { ignoreBOM: true }).decode(data)
  // A text field would drop carriage returns.
  const isBase64 = /[\r\uFFFD]/.test(text)
  return { tag, expires_at: record.expires_at, type: reply.headers.get('Content-Type'), isBase64,
    text: isBase64 ? btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join('')) : text }
}

function bodyOf(table, text, isBase64) {
  try {
    if (isBase64) return Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0))
    if (table === ownSpace) return text
    JSON.parse(text)
    // Only the spaces between the tokens go, so numbers keep their digits.
    return `{"value":${text.replace(/("[^"\\]*(?:\\.[^"\\]*)*")|\s+/g, '$1')}}`
  } catch {
    throw new Error(isBase64 ? 'This is not valid base64'
      : 'This is not valid JSON. Strings need "quotes", and there is no comma after the last field')
  }
}

// `key` is undefined for a new one. `done` gets the key that was saved, or nothing.
function editor(table, key, draft, done) {
  const isNew = key === undefined, wrong = h('div', { role: 'alert' })
  const name = h('input.m', { name: 'key', required: true, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' })
  const text = h('textarea', { name: 'value', rows: 9, spellcheck: 'false' }, draft.text)
  const type = h('input.m', { name: 'type', required: true, value: draft.type ?? 'text/plain' })
  const expiry = choice({ name: 'ttl' }, { ...draft.expires_at && { 'Leave as it is': 'same' }, ...lifetimes })

  async function save(condition) {
    const ttl = expiry.value === 'same' ? Math.max(1, Math.round((draft.expires_at - now()) / 1000)) : expiry.value
    try {
      await send('PUT', `${pathOf(table, key ?? name.value)}${ttl && `?ttl=${ttl}`}`, {
        body: bodyOf(table, text.value, draft.isBase64),
        headers: { ...condition, ...table === ownSpace && { 'Content-Type': type.value } },
      })
      done(key ?? name.value)
    } catch (error) {
      wrong.replaceChildren(error.status !== 412 ? h('p.wrong', `${error.message}.`) : h('div.note.warn',
        h('p', h('b', isNew ? 'This key exists already.' : 'Somebody changed this key while you were writing.')),
        h('div.row', button('Discard mine', () => done(key ?? name.value)), button('Overwrite', () => save({}), '.end'))))
    }
  }
  const onsubmit = (event) => {
    event.preventDefault()
    save(isNew ? { 'If-None-Match': '*' } : { 'If-Match': draft.tag })
  }
  const onkeydown = (event) => {
    if (event.key !== 'Escape') return
    event.stopPropagation()
    done()
  }
  return h('form.stack', { onsubmit, onkeydown }, isNew && h('label', 'Key', name),
    h('label', table !== ownSpace ? 'Value, as JSON' : draft.isBase64 ? 'Value, in base64' : 'Value', text),
    table === ownSpace && h('label', 'Content type', type), h('label', 'Expires', expiry), wrong,
    h('div.row', h('button.main', 'Save'), button('Cancel', () => done())),
    !isNew && h('small', 'Saved only if nobody else has changed the key meanwhile.',
      draft.mayBeCollection && ' A hash, list or set of a Redis client becomes a string of JSON.'))
}

export function keyPanel(table, signal, { onBack, onSaved, onOutdated }) {
  let key, shown, events = [], hasNews = false, announcedAt = 0, editing = null, following = null
  const title = h('h2.m.lead', { tabindex: -1 }), subscribers = h('small'), value = h('pre.json'), form = h('div')
  const actions = h('div.row'), why = h('p.dim'), facts = h('dl.facts'), log = h('tbody'), spoken = h('p.sr', { role: 'status' })
  const history = h('section', h('h2', 'Last events'), h('table.events', log))
  const entries = h('div'), details = h('div.stack', actions, why, facts, entries, history)
  const panel = h('aside.one.stack', { 'aria-label': 'The open key' },
    button('Back to the keys', onBack, '.back'), h('div', title, subscribers), value, form, details, spoken)
  const nameOf = () => table === ownSpace ? key : `${table}/${key}`

  const edit = button('Edit', async () => {
    const requestedKey = key
    try {
      const draft = await draftOf(table, key, shown)
      if (draft.text.length > editLettersMax) throw new Error('This value is too long to edit here. Use curl or a client')
      if (requestedKey === key) openForm(key, draft)
    } catch (error) {
      complain(error)
    }
  })
  const copy = button('Copy address', async () => {
    try {
      await navigator.clipboard.writeText(location.origin + pathOf(table, key))
      setText(copy, 'Copied')
    } catch {
      setText(copy, 'Copying is blocked')
    }
    setTimeout(() => setText(copy, 'Copy address'), 1500)
  })
  async function remove() {
    try {
      await send('DELETE', pathOf(table, key))
      onBack()
    } catch (error) {
      complain(error)
    }
  }

  function openForm(edited, draft) {
    editing = edited === undefined ? 'new' : 'old'
    form.replaceChildren(editor(table, edited, draft, (saved) => {
      const wasNew = editing === 'new'
      editing = null
      layOut()
      if (saved !== undefined) onSaved(saved)
      if (saved === undefined && wasNew) onBack()
      else (wasNew ? title : edit).focus()
    }))
    layOut()
    form.querySelector('input[name=key], textarea').focus()
  }

  function layOut() {
    const isNew = editing === 'new'
    setText(title, isNew ? 'New key' : key === undefined ? '' : nameOf())
    form.hidden = !editing
    value.hidden = subscribers.hidden = isNew || key === undefined
    details.hidden = Boolean(editing) || key === undefined
    actions.hidden = facts.hidden = !shown
    entries.hidden = !(edit.hidden = Boolean(following))
    history.hidden = !events.length || Boolean(following)
    if (following) entries.firstChild.form.hidden = shown.value.closed
    setText(why, shown?.too_long ? 'A value of this size can be changed only by a Redis client.'
      : shown?.encoding && table !== ownSpace ? 'These bytes are not text, so only a Redis client can change them.' : '')
    why.hidden = !(edit.disabled = why.textContent !== '')
  }

  let countedAt = 0
  const countSubscribers = async () => {
    const requestedKey = key
    if (Date.now() - countedAt < 3000) return
    if (table === ownSpace || !shown || /^\.\.?$/.test(key)) return
    countedAt = Date.now()
    const reply = await get(`/${table}/subscribers/${encodeURIComponent(key)}`)
    if (requestedKey === key) setText(subscribers, `${count(reply.count, 'subscriber')} on this node, including this page`)
  }
  every(300, signal, countSubscribers)

  panel.create = () => openForm(undefined, { text: table === ownSpace ? '' : '{\n  \n}' })
  panel.focus = () => title.focus()
  panel.handleEvent = (event, before) => {
    events = [{ event, before, time: now() }, ...events.slice(0, eventsShown - 1)]
    hasNews = true
  }
  // `record` is null for a key that is gone, and undefined while it is on its way.
  panel.show = (chosen, record, isPaused) => {
    const isOther = chosen !== key
    if (!isOther && (isPaused && shown || record === shown && !hasNews)) return
    if (isOther) {
      key = chosen
      events = []
      countedAt = 0
      if (editing === 'old') editing = null
      setText(subscribers, '\u00a0')
      actions.replaceChildren(edit, copy, guarded('Delete', clip(nameOf() ?? '', 80), 'Its subscribers are notified at once.', remove))
    }
    if (isOther || record !== shown) {
      value.replaceChildren(record ? drawValue(record, !isOther && events.length ? shown : undefined, true)
        : h('span.k', record === null ? 'This key does not exist now.' : '…'))
    }
    shown = record
    const isLog = record?.type === 'log' && table !== ownSpace
    if (isOther || !isLog) following = following?.abort()
    if (isLog && !following) {
      following = new AbortController()
      entries.replaceChildren(logEntries(table, key, AbortSignal.any([signal, following.signal]), onOutdated))
    }
    facts.replaceChildren(...Object.entries(!record ? {} : {
      Version: record.version, Changed: moment(record.timestamp), Owner: record.owner ?? 'nobody',
      Expires: record.expires_at ? moment(record.expires_at) : 'never',
    }).flatMap(([name, fact]) => [h('dt', name), h('dd', String(fact))]))
    for (const entry of events) entry.text ??= describe(entry.event, entry.before)
    log.replaceChildren(...events.map(({ time, text }) => h('tr', h('td.dim.when', clock(time)), h('td', text))))
    // A screen reader needs time to speak.
    if (hasNews && events.length && Date.now() - announcedAt > 2000) {
      announcedAt = Date.now()
      setText(spoken, `${key}: ${events[0].text}`)
    }
    hasNews = false
    layOut()
  }
  layOut()
  return panel
}
