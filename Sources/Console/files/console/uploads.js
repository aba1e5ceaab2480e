// Uploads, one at a time. They go on while the user looks at another view.
import { button, h, setText } from './parts.js'
import { whoAmI } from './session.js'
import { bytes, count } from './words.js'

const waiting = []
let request

const title = h('b'), figures = h('span.dim'), bar = h('progress', { max: 1, value: 0, 'aria-label': 'Upload' })
const running = h('div.stack.tight', { hidden: true }, h('div.row.apart', h('p', title, ' ', figures), button('Cancel', () => {
  waiting.length = 0
  request?.abort()
})), bar)
const troubles = h('div.stack.tight', { role: 'alert' })
export const uploadList = h('div.uploads.stack', running, troubles)

addEventListener('beforeunload', (event) => running.hidden || event.preventDefault())

export async function upload(file, name, url, replaces = false) {
  waiting.push({ file, name, url, replaces })
  if (!running.hidden) return
  running.hidden = false
  while (waiting.length) {
    const next = waiting.shift()
    await put(next).catch((error) => complain(next, error))
  }
  running.hidden = true
}

// `fetch` tells nothing of an upload's progress.
async function put({ file, name, url, replaces }) {
  const show = (sent) => {
    setText(title, name)
    setText(figures, `${bytes(sent)} of ${bytes(file.size)}${waiting.length ? `, and ${count(waiting.length, 'file')} more` : ''}`)
    bar.value = sent / (file.size || 1)
  }
  show(0)
  const own = request = new XMLHttpRequest()
  own.open('PUT', url)
  own.responseType = 'json'
  if (file.type) own.setRequestHeader('Content-Type', file.type)
  if (!replaces) own.setRequestHeader('If-None-Match', '*')
  own.setRequestHeader('Authorization', `Bearer ${(await whoAmI())?.token}`)
  own.upload.onprogress = ({ loaded }) => show(loaded)
  await new Promise((done, failed) => {
    own.onabort = done
    own.onerror = () => failed(new Error('The connection was interrupted'))
    own.onload = () => own.status < 300 ? done()
      : failed(Object.assign(new Error(own.response?.error ?? `The node answered ${own.status}`), { status: own.status }))
    own.send(file)
  })
}

function complain({ file, name, url, replaces }, { status, message }) {
  const exists = status === 412
  const again = button(exists ? 'Replace it' : 'Try again', () => {
    note.remove()
    upload(file, name, url, replaces || exists)
  })
  const note = h('div.note.warn', h('p', h('b', exists ? `${name} already exists.` : `${name} was not uploaded.`), !exists && ` ${message}.`),
    h('div.row', again, button(exists ? 'Keep the old one' : 'Dismiss', () => note.remove(), '.plain')))
  troubles.append(note)
}

// The dropped files, and those in dropped folders, each with the names that lead to it.
export async function filesOfDrop({ items }) {
  const found = []
  async function walk(entry, names) {
    if (entry.isFile) return found.push({ names, file: await new Promise((...ends) => entry.file(...ends)) })
    const reader = entry.createReader()
    for (let some; (some = await new Promise((...ends) => reader.readEntries(...ends))).length;) {
      for (const inner of some) await walk(inner, [...names, inner.name])
    }
  }
  // The items can be read only before the first `await`.
  for (const [entry, file] of [...items].map((item) => [item.webkitGetAsEntry(), item.getAsFile()])) {
    if (entry) await walk(entry, [entry.name])
    else if (file) found.push({ file, names: [file.name] })
  }
  return found
}
