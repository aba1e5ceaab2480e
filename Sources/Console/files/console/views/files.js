// One folder of the files, as it changes. The address names it, as in #files/alice/pictures.
import { complain, follow, get, pause, request } from '../api.js'
import { download } from '../downloads.js'
import { button, command, guarded, h, headline, rowHead, setText, table } from '../parts.js'
import { filesOfDrop, upload, uploadList } from '../uploads.js'
import { bytes, count, decoded, moment, now } from '../words.js'

const pageEntries = 200
const reloadEveryMs = 250
const glowMs = 2000

const encoded = (names) => names.map(encodeURIComponent).join('/')
const addressOf = (names) => `#files/${encoded(names)}`

export function show(container, { me, signal, path }) {
  const folder = path.length ? path.filter(Boolean).map(decoded) : [me.name], isRoot = !folder.length
  const urlOf = (...names) => `/file/${encoded([...folder, ...names])}`
  const here = isRoot ? '/file/' : `${urlOf()}/`
  // The cursor of each page up to the one that is shown.
  const cursors = ['']
  const changedAt = new Map()
  let entries = [], next

  const head = headline(folder.at(-1) ?? 'Files')
  const trail = h('nav.trail.m', { 'aria-label': 'Folders above' }, ['All files', ...folder].slice(0, -1)
    .flatMap((name, at) => [h('a', { href: addressOf(folder.slice(0, at)) }, name), ' / ']))
  const picker = h('input', { type: 'file', multiple: true, hidden: true, onchange() {
    add([...picker.files].map((file) => ({ file, names: [file.name] })))
    picker.value = ''
  } })
  const name = h('input.m', { name: 'folder', required: true, pattern: '[^\\/\\\\]+', placeholder: 'New folder',
    'aria-label': 'The name of a new folder', autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' })
  const onsubmit = (event) => {
    event.preventDefault()
    request('PUT', `${urlOf(name.value)}/`).then(() => { name.value = '' }).then(load).catch(complain)
  }
  const drop = h('div.drop.row.apart', { hidden: isRoot },
    h('div.row', button('Choose files', () => picker.click(), '.main'), h('span.dim', 'or drop files and folders here'), picker),
    h('form.row.right', { onsubmit }, name, h('button', 'Create')))
  const list = table('Files and folders', ['Name', 'Size>', 'Changed>', '_Actions'], (entry) => [
    rowHead(h(now() - changedAt.get(entry.name) < glowMs ? 'span.now' : 'span', entry.folder
      ? h('a', { href: addressOf([...folder, entry.name]) }, `${entry.name}/`) : entry.name)),
    h('td.r', entry.folder ? '' : bytes(entry.size)), h('td.r', entry.time ? moment(entry.time) : ''),
    h('td.r', !isRoot && h('div.row.right',
      !entry.folder && h('button', { type: 'button', 'aria-label': `Download ${entry.name}`,
        onclick: () => download(entry, [...folder, entry.name].join('/'), urlOf(entry.name)).catch(complain) }, 'Download'),
      guarded('Delete', entry.name, entry.folder ? 'The folder must be empty.' : 'It is gone for good.', () =>
        request('DELETE', urlOf(entry.name) + (entry.folder ? '/' : '')).then(load).catch(complain)))),
  ])
  const empty = h('div.frame.stack', { hidden: true }, h('h2', 'No files yet'),
    h('p', 'Upload the first one here, by FTP or in a terminal. It appears at once.'),
    command(`curl -T cat.jpg -H "X-API-Key: $KEY" ${location.origin}${isRoot ? `/file/${me.name}/` : here}`))
  const turn = (change) => () => {
    change()
    // Only a turn disables them. A reload does not, or a click during it would be lost.
    back.disabled = forward.disabled = true
    load().catch(complain)
  }
  const back = button('Previous', turn(() => cursors.pop())), forward = button('Next', turn(() => cursors.push(next)))
  const pages = h('div.row', { hidden: true }, back, forward)
  list.hidden = true
  container.append(h('div.stack.tight', !isRoot && trail, head), h('div.stack', drop, uploadList, list, empty, pages))

  function add(files) {
    for (const { file, names } of files) upload(file, names.join('/'), urlOf(...names))
  }

  async function load() {
    const cursor = cursors.at(-1)
    const page = await get(`${here}?limit=${pageEntries}${cursor && `&cursor=${encodeURIComponent(cursor)}`}`)
      // A folder without a record of its own is gone with its last file, and comes with the first.
      .catch((error) => error.status === 404 ? { entries: [] } : Promise.reject(error))
    if (cursor !== cursors.at(-1)) return
    entries = page.entries
    next = page.cursor
    back.disabled = !cursor
    forward.disabled = !next
    pages.hidden = !cursor && !next
    list.hidden = !entries.length
    empty.hidden = !list.hidden || !pages.hidden
    list.show(entries)
    const files = entries.filter((entry) => !entry.folder), folders = entries.length - files.length
    const parts = [folders && count(folders, 'folder'),
      files.length && `${count(files.length, 'file')} of ${bytes(files.reduce((sum, { size }) => sum + size, 0))}`]
    setText(head.lastChild, `${parts.filter(Boolean).join(' and ') || 'Empty'}${pages.hidden ? '' : ` on page ${cursors.length}`}.`)
  }

  // A burst of changes costs one request now and one after it.
  let isStale = false, isLoading = false
  async function reload() {
    isStale = true
    if (isLoading) return
    for (isLoading = true; isStale && !signal.aborted; await pause(reloadEveryMs)) {
      isStale = false
      await load().catch(complain)
    }
    isLoading = false
  }

  const prefix = folder.map((name) => `${name}/`).join('')
  follow(`/files/subscribe?initial=false&prefix=${encodeURIComponent(prefix)}`, signal, ({ key }) => {
    if (changedAt.size > pageEntries) changedAt.clear()
    changedAt.set(key.slice(prefix.length).split('/')[0], now())
    reload()
  }, reload)

  // A file that is dropped anywhere on the page would otherwise replace the console.
  const over = (event) => {
    if (!event.dataTransfer.types.includes('Files')) return
    event.preventDefault()
    event.dataTransfer.dropEffect = isRoot ? 'none' : 'copy'
    drop.classList.toggle('over', event.type === 'dragover')
    if (event.type === 'drop' && !isRoot) filesOfDrop(event.dataTransfer).then(add).catch(complain)
  }
  for (const type of ['dragover', 'dragleave', 'drop']) addEventListener(type, over, { signal })
}
