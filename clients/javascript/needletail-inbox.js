// See docs/guides/bell.md, and decision 0080.
import { createClient } from './needletail.js'

const TABS = { all: ['unread', 'read'], unread: ['unread'], archived: ['archived'] }
const PAGE_ENTRIES = 30
const STEP_ROWS = 20
const NEAR_END_PX = 600
const TEXT_LENGTH_MAX = 2000
const ECHO_MS_MAX = 60_000
const STOP_MS_MAX = 2000
const VALID_LANGUAGE = /^[a-z]{2,3}(-[a-z]{4})?(-[a-z]{2})?\b/i
const SHEET_MEDIA = '(max-width: 520px), (max-height: 420px)'

const WORDS = {
  title: 'Notifications',
  count: (unread) => `${unread} unread`,
  untitled: 'You have news',
  all: 'All',
  unread: 'Unread',
  archived: 'Archived',
  markAllRead: 'Mark all read',
  markRead: 'Mark read',
  markUnread: 'Mark unread',
  archive: 'Archive',
  restore: 'Restore',
  more: 'More actions',
  close: 'Close',
  loading: 'Loading…',
  allEmpty: 'No notifications yet',
  unreadEmpty: 'No unread notifications',
  archivedEmpty: 'No archived notifications',
  offline: 'No connection. Trying again…',
  signedOut: 'Sign in to see your notifications',
  refused: 'Notifications are not available',
  failed: 'That change could not be saved',
  push: 'Notify me on this device',
  pushDenied: 'Allow notifications for this site in your browser’s settings.',
  pushUnsupported: 'Not available in this browser. On an iPhone, add this site to your home screen.',
}

const NOTHING = { entries: [], unread: 0 }

const ICONS = {
  bell: 'M4 17h16l-2-3v-4a6 6 0 0 0-12 0v4zM10 20.5h4',
  more: 'M5 12h0M12 12h0M19 12h0',
  close: 'M6 6l12 12M18 6L6 18',
}

/** One user's entries, with her pending marks applied. */
class Mailbox {
  #lists = new Map()
  #pendingMarks = []
  #lastToken
  /** The status that is shown in place of the entries. */
  denial

  constructor(topic, node, token, onChange) {
    const [table, ...key] = topic.split('/')
    this.address = { table, key: key.join('/') }
    this.topic = topic
    this.onChange = onChange
    const getToken = typeof token === 'function' && (() => this.#renewToken(token))
    this.client = createClient(node, { token: getToken || token })
  }

  async #renewToken(getToken) {
    try {
      this.#lastToken = await getToken()
      if (!this.#lastToken) this.#deny('signedOut')
    } catch (error) {
      // The node will tell whether the last token has been revoked.
      if (!this.#lastToken) throw error
    }
    return this.#lastToken
  }

  #deny(denial) {
    this.denial = denial
    this.#lastToken = undefined
    this.onChange()
  }

  #list(tab) {
    if (this.#lists.has(tab)) return this.#lists.get(tab)
    const list = {}
    const onView = (view) => {
      list.view = view
      this.#dropEchoed()
    }
    const onState = (state, error) => {
      if (state === 'live') this.denial = undefined
      if (state === 'refused') {
        this.close()
        this.#deny(error.status === 401 ? 'signedOut' : 'refused')
      } else if (error?.status === 401) {
        this.#deny('offline')
      }
      if (state === 'live' || error) list.isOffline = state !== 'live'
      this.onChange()
    }
    list.inbox = this.client.inbox(this.topic, onView, { states: TABS[tab], limit: PAGE_ENTRIES, onState })
    this.#lists.set(tab, list)
    return list
  }

  close() {
    for (const list of this.#lists.values()) list.inbox.close()
  }

  /** A tab that is loading shows the first tab's entries. */
  #known(tab) {
    return this.#list(tab).view ?? this.#list('all').view ?? NOTHING
  }

  view(tab) {
    if (this.denial) return { ...NOTHING, status: this.denial }
    const { view, isOffline } = this.#list(tab)
    const { entries, unread, more } = this.#pendingMarks.reduce(withMark, this.#known(tab))
    return {
      entries: entries.filter((entry) => TABS[tab].includes(entry.state)),
      unread,
      more: more && (tab !== 'unread' || unread > 0),
      oldest: view?.entries.at(-1)?.offset,
      status: isOffline ? 'offline' : view ? 'live' : 'loading',
    }
  }

  async showOlder(tab) {
    const list = this.#list(tab)
    if (list.isReading) return
    list.isReading = true
    await list.inbox.showOlder().catch(warn)
    list.isReading = false
    this.onChange()
  }

  markAllRead() {
    return this.mark({ tab: 'all', upTo: this.#known('all').entries[0]?.offset, state: 'read' })
  }

  async mark(mark) {
    // The marks of one entry must not overtake each other.
    const earlier = this.#pendingMarks.filter(({ offset }) => !offset || !mark.offset || offset === mark.offset)
    mark.reply = Promise.allSettled(earlier.map((other) => other.reply)).then(() => this.#send(mark))
    this.#pendingMarks.push(mark)
    this.onChange()
    const drop = () => {
      this.#pendingMarks = this.#pendingMarks.filter((other) => other !== mark)
      this.#dropEchoed()
    }
    await mark.reply.catch((error) => {
      drop()
      throw error
    })
    this.#dropEchoed()
    setTimeout(drop, ECHO_MS_MAX)
  }

  async #send({ offset, upTo, state }) {
    const { table, key } = this.address
    const send = (options) => this.client.mark(table, key, offset ?? { upTo }, state, {
      fetch: (url, init) => fetch(url, { ...init, keepalive: true }),
      ...options,
    })
    try {
      if (this.#lastToken) return await send({ token: this.#lastToken })
    } catch (error) {
      if (error.status !== 401) throw error
    }
    return send()
  }

  #dropEchoed() {
    const isEchoed = (mark) => withMark(this.#known(mark.tab), mark) === this.#known(mark.tab)
    while (this.#pendingMarks[0] && isEchoed(this.#pendingMarks[0])) this.#pendingMarks.shift()
    this.onChange()
  }
}

const isUnread = (entry) => entry.state === 'unread'
const warn = (error) => console.warn('needletail-inbox:', error)

/** Returns the same view if the mark changes nothing. */
function withMark(view, { offset, upTo, state }) {
  const changes = (entry) => entry.state !== state
    && (offset ? entry.offset === offset : isUnread(entry) && entry.offset <= upTo)
  const entries = view.entries.map((entry) => changes(entry) ? { ...entry, state } : entry)
  const unreadOlder = offset ? Math.max(0, view.unread - view.entries.filter(isUnread).length) : 0
  const unread = unreadOlder + entries.filter(isUnread).length
  return unread === view.unread && !view.entries.some(changes) ? view : { ...view, entries, unread }
}

async function fetchToken(url) {
  const response = await fetch(url, { credentials: 'include', cache: 'no-store' })
  const isSignInPage = response.redirected && response.headers.get('Content-Type')?.includes('html')
  if (isSignInPage || response.status === 401 || response.status === 403) return null
  if (!response.ok) throw new Error(`${url}: ${response.status}`)
  return (await response.json())?.token
}

function fieldsOf(value) {
  const fields = value && typeof value === 'object' ? value.notification ?? value : { title: value }
  const { title, body, navigate, icon } = fields
  return { title: textOf(title), body: textOf(body), url: safeURL(navigate), icon: safeURL(icon) }
}

function textOf(value) {
  return typeof value === 'string' || typeof value === 'number' ? `${value}`.slice(0, TEXT_LENGTH_MAX) : ''
}

function safeURL(value) {
  if (!value || typeof value !== 'string' || !URL.canParse(value, document.baseURI)) return
  const { href } = new URL(value, document.baseURI)
  if (/^https?:/.test(href)) return href
}

/** All bells share the browser's subscription. */
const push = new class {
  #hook
  #lastStep = Promise.resolve()

  get obstacle() {
    if (!globalThis.PushManager || !globalThis.Notification) return 'pushUnsupported'
    if (Notification.permission === 'denied') return 'pushDenied'
  }

  get chosenTopic() {
    return !this.obstacle && Notification.permission === 'granted' && localStorage.needletailInbox
  }

  async start({ client, topic }, worker) {
    localStorage.needletailInbox = topic
    await this.#inTurn(async () => {
      this.#hook = { ...await client.notify([topic], { body: 'event', worker }), topic }
    })
  }

  async stop() {
    const unsubscribed = this.chosenTopic && this.#unsubscribe().catch(warn)
    const stopped = this.#inTurn(async () => {
      const hook = this.#hook
      this.#hook = undefined
      const isEnded = await unsubscribed
      await hook?.stop().catch(warn)
      if (isEnded && this.chosenTopic === 'stopping') delete localStorage.needletailInbox
    })
    await Promise.race([stopped, new Promise((resolve) => setTimeout(resolve, STOP_MS_MAX))])
  }

  async #unsubscribe() {
    // If the page leaves first, the next bell tries again.
    localStorage.needletailInbox = 'stopping'
    const registration = await navigator.serviceWorker.getRegistration()
    for (const notification of await registration.getNotifications()) notification.close()
    await (await registration.pushManager.getSubscription())?.unsubscribe()
    await navigator.setAppBadge?.(0).catch(warn)
    return true
  }

  reportSeen({ topic, address }, { offset }) {
    if (this.#hook?.topic !== topic || this.#hook.offset >= offset) return
    this.#hook.offset = offset
    this.#hook.seen({ ...address, offset }).catch(warn)
  }

  #inTurn(step) {
    this.#lastStep = this.#lastStep.then(step, step)
    return this.#lastStep
  }
}()

function h(tag, attributes, ...children) {
  const namespace = tag === 'svg' || tag === 'path' ? '2000/svg' : '1999/xhtml'
  const element = document.createElementNS(`http://www.w3.org/${namespace}`, tag)
  for (const name in attributes) element.setAttribute(name, attributes[name])
  element.append(...children)
  return element
}

function icon(name) {
  return h('svg', { viewBox: '0 0 24 24', 'aria-hidden': true }, h('path', { d: ICONS[name] }))
}

/** A screen reader would repeat a text that is set again. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text
}

function timeFormat(language) {
  const relative = new Intl.RelativeTimeFormat(language, { numeric: 'auto' })
  const absolute = new Intl.DateTimeFormat(language, { dateStyle: 'medium' })
  return (time) => {
    const minutes = Math.floor((Date.now() - time) / 60_000)
    const hours = Math.floor(minutes / 60)
    const days = Math.ceil((new Date().setHours(0, 0, 0, 0) - time) / 86_400_000)
    if (minutes < 1) return relative.format(0, 'second')
    if (hours < 1) return relative.format(-minutes, 'minute')
    if (hours < 24) return relative.format(-hours, 'hour')
    return days < 7 ? relative.format(-days, 'day') : absolute.format(time)
  }
}

class Row {
  #state = h('span', { class: 'spoken' })
  #title = h('span', { part: 'title', dir: 'auto' })
  #time = h('time', { part: 'time' })
  #read = h('button', { part: 'button' })
  #archive = h('button', { part: 'button' })
  #more = h('button', { class: 'more', 'aria-expanded': false }, icon('more'))
  #content
  #link
  #label
  #fields
  #entry
  #look
  #custom

  constructor({ offset, time, value }, { mark, follow }) {
    this.#fields = fieldsOf(value)
    const { body, url, icon: src } = this.#fields
    const image = src && h('img', { alt: '', loading: 'lazy', referrerpolicy: 'no-referrer', src })
    if (image) image.onerror = () => image.replaceWith(icon('bell'))
    this.#content = h('span', { class: 'content' }, h('span', { part: 'icon' }, image ?? icon('bell')),
      this.#title, h('span', { part: 'text', dir: 'auto' }, body), this.#time)
    this.#link = url ? h('a', { class: 'link', href: url }) : h('button', { class: 'link' })
    this.#label = h('div', { id: offset })
    this.element = h('li', { class: Date.now() - time < 2000 ? 'new' : '' },
      this.#link, this.#label, this.#more, h('div', { class: 'actions' }, this.#read, this.#archive))

    const act = (state) => {
      this.#more.focus()
      this.#more.ariaExpanded = false
      mark(offset, this.#entry.state === state ? 'read' : state)
    }
    this.#read.onclick = () => act('unread')
    this.#archive.onclick = () => act('archived')
    this.#more.onclick = () => {
      this.#more.ariaExpanded = this.#more.ariaExpanded === 'false'
      this.#read.scrollIntoView({ block: 'nearest' })
    }
    this.#link.onclick = this.#link.onauxclick = (event) => follow(this.#entry, url, event)
  }

  draw(entry, look, host) {
    const isSameState = entry.state === this.#entry?.state
    if (isSameState && look === this.#look) return
    if (!isSameState || look.renderEntry !== this.#look.renderEntry) this.#drawContent(entry, look, host)
    this.#entry = entry
    this.#look = look
    const { words } = look
    this.element.part = `row ${entry.state}`
    setText(this.#state, isUnread(entry) ? words.unread : '')
    setText(this.#title, this.#fields.title || words.untitled)
    setText(this.#read, isUnread(entry) ? words.markRead : words.markUnread)
    setText(this.#archive, entry.state === 'archived' ? words.restore : words.archive)
    this.#more.ariaLabel = words.more
    this.drawTime()
  }

  #drawContent(entry, { renderEntry }, host) {
    let custom
    try {
      custom = renderEntry?.(entry)
    } catch (error) {
      reportError(error)
    }
    if (this.#custom?.matches(':focus-within')) this.#link.focus()
    this.#custom?.remove()
    this.#custom = custom ? host.appendChild(h('div', { slot: entry.offset }, custom)) : undefined
    this.#link.setAttribute('aria-labelledby', custom ? entry.offset : '')
    this.#link.replaceChildren(this.#state, custom ? '' : this.#content)
    this.#label.replaceChildren(...custom ? [this.#state, h('slot', { name: entry.offset })] : [])
  }

  drawTime() {
    setText(this.#time, this.#look.formatTime(this.#entry.time))
  }

  remove() {
    this.#custom?.remove()
    this.element.remove()
  }
}

// Server-side rendering has no HTMLElement.
export class NeedletailInbox extends (globalThis.HTMLElement ?? Object) {
  static observedAttributes = ['topic', 'node', 'token', 'token-url', 'push']

  #badge = h('span', { part: 'badge', 'aria-hidden': true })
  #bell = h('button', { part: 'bell', 'aria-haspopup': 'dialog', popovertarget: 'panel' }, icon('bell'), this.#badge)
  #heading = h('h2', { id: 'heading' })
  #readAll = h('button', { part: 'button' })
  #closer = h('button', { class: 'close' }, icon('close'))
  #tabs = Object.keys(TABS).map((id) => h('button', { part: 'tab', role: 'tab', id }))
  #tablist = h('div', { role: 'tablist' }, ...this.#tabs)
  #switch = h('button', { role: 'switch', 'aria-describedby': 'hint' })
  #hint = h('p', { id: 'hint' })
  #footer = h('div', { part: 'push' }, this.#switch, this.#hint)
  #list = h('ul', { role: 'list' })
  #empty = h('p', { class: 'empty', role: 'status' }, icon('bell'), '')
  #scroller = h('div', { role: 'tabpanel', tabindex: -1 }, this.#list, this.#empty)
  #notice = h('p', { class: 'notice', role: 'status' })
  /** The second is for the open panel, because a sheet makes the page inert. */
  #regions = [0, 1].map(() => h('span', { class: 'spoken', role: 'status' }))
  #panel = h('dialog', { id: 'panel', part: 'panel', popover: '', tabindex: -1, 'aria-labelledby': 'heading' },
    h('div', { class: 'head' }, this.#heading, this.#readAll, this.#closer),
    this.#tablist, this.#footer, this.#scroller, this.#notice, this.#regions[1])

  #token
  #words
  #renderEntry
  #look
  #mailbox
  #lastTopic
  #userState = {}
  #tab = 'all'
  #rows = new Map()
  #isDrawPending = false
  #listening

  constructor() {
    super()
    const sheet = new CSSStyleSheet()
    sheet.replaceSync(STYLE)
    this.attachShadow({ mode: 'open' }).adoptedStyleSheets = [sheet]
    this.shadowRoot.append(this.#bell, this.#panel, this.#regions[0])

    this.#bell.onclick = (event) => {
      event.preventDefault()
      if (this.#isOpen) this.#close()
      else this.#open()
    }
    this.#closer.onclick = () => this.#close()
    this.#panel.onclose = this.#panel.ontoggle = () => this.#isOpen || this.#didClose()
    this.#panel.onclick = ({ target }) => {
      if (target === this.#panel) this.#close()
    }
    this.addEventListener('focusout', ({ relatedTarget }) => {
      if (relatedTarget && !this.contains(relatedTarget)) this.#close()
    })
    for (const tab of this.#tabs) {
      tab.onclick = () => {
        this.#tab = tab.id
        this.#clear()
      }
    }
    this.#tablist.onkeydown = (event) => {
      const keys = ['ArrowLeft', 'ArrowRight']
      if (this.matches(':dir(rtl)')) keys.reverse()
      moveFocus(event, keys, this.#tabs, event.target)?.click()
    }
    this.#list.onkeydown = (event) => {
      const links = [...this.#list.children].map((row) => row.firstChild)
      moveFocus(event, ['ArrowUp', 'ArrowDown'], links, event.target.closest('li')?.firstChild)
    }
    this.#scroller.onscroll = () => this.#isNearEnd && this.#draw()
    this.#readAll.onclick = () => this.#act(this.#mailbox.markAllRead())
    this.#switch.onclick = () => push.obstacle || this.#togglePush()
  }

  get topic() { return this.getAttribute('topic') }
  set topic(topic) { this.setAttribute('topic', topic ?? '') }

  get token() { return this.#token }
  set token(token) {
    if (token !== this.#token) this.#disconnect()
    this.#token = token
  }

  get words() { return this.#words }
  set words(words) {
    this.#words = words
    this.#restyle()
  }

  get renderEntry() { return this.#renderEntry }
  set renderEntry(renderEntry) {
    this.#renderEntry = renderEntry
    this.#restyle()
  }

  stopPush() {
    return push.stop()
  }

  attributeChangedCallback(name, former, value) {
    if (value === former) return
    if (name === 'token') this.token = value
    else this.#disconnect()
  }

  connectedCallback() {
    // A property that was set before this file had loaded hides its setter.
    for (const name of ['topic', 'token', 'words', 'renderEntry']) {
      if (!Object.hasOwn(this, name)) continue
      const value = this[name]
      delete this[name]
      this[name] = value
    }
    this.#listening = new AbortController()
    const { signal } = this.#listening
    const listen = (name, listener) => addEventListener(name, listener, { signal, capture: true })
    listen('resize', () => this.#place())
    listen('scroll', () => this.#place())
    listen('visibilitychange', () => this.#wake())
    const clock = setInterval(() => this.#rows.forEach((row) => row.drawTime()), 20_000)
    signal.onabort = () => clearInterval(clock)
    this.#restyle()
  }

  disconnectedCallback() {
    this.#listening.abort()
    this.#close()
    this.#disconnect()
  }

  #connect() {
    const { topic } = this
    const url = this.getAttribute('token-url')
    const token = this.#token || url && (() => fetchToken(url))
    const isPushed = this.#hasPush && push.chosenTopic && push.chosenTopic === this.#lastTopic
    this.#lastTopic = token && topic
    if (isPushed && push.chosenTopic !== this.#lastTopic) push.stop()
    if (/^[^/]+\/./.test(topic)) this.#mailbox = new Mailbox(topic, this.getAttribute('node'), token, () => this.#draw())
  }

  #disconnect() {
    this.#mailbox?.close()
    this.#mailbox = undefined
    this.#userState = {}
    this.#clear()
  }

  #wake() {
    if (this.#mailbox?.denial) this.#disconnect()
    this.#restyle()
  }

  get #isOpen() {
    return this.#panel.matches('[open], :popover-open')
  }

  #open() {
    if (matchMedia(SHEET_MEDIA).matches) this.#panel.showModal()
    else this.#panel.showPopover()
    this.#place()
    this.#panel.focus()
    this.#wake()
  }

  #close() {
    if (this.#panel.open) this.#panel.close()
    else if (this.#isOpen) this.#panel.hidePopover()
  }

  #didClose() {
    if ([this, document.body].includes(document.activeElement)) this.#bell.focus({ preventScroll: true })
    this.#clear()
  }

  #place() {
    if (!this.#isOpen) return
    // An invisible sheet would block the page.
    if (!this.#bell.offsetWidth) return this.#close()
    const { left, right, top, bottom } = this.#bell.getBoundingClientRect()
    const set = (name, pixels) => this.#panel.style.setProperty(name, `${pixels}px`)
    set('--_room', Math.max(top, innerHeight - bottom) - 16)
    const { offsetWidth, offsetHeight } = this.#panel
    const x = left + right > innerWidth ? right - offsetWidth : left
    set('--_x', Math.max(8, Math.min(x, innerWidth - offsetWidth - 8)))
    set('--_y', top > innerHeight - bottom ? top - offsetHeight - 8 : bottom + 8)
  }

  #follow(entry, url, event) {
    if (event.button > 1) return
    if (isUnread(entry)) this.#mark(entry.offset, 'read')
    // The browser opens such a click in a new tab.
    if (event.button || event.ctrlKey || event.metaKey || event.shiftKey) return
    const options = { detail: { entry, url }, bubbles: true, composed: true, cancelable: true }
    if (!this.dispatchEvent(new CustomEvent('needletail-click', options))) event.preventDefault()
    if (url || event.defaultPrevented) this.#close()
  }

  #mark(offset, state) {
    this.#act(this.#mailbox.mark({ tab: this.#tab, offset, state }))
  }

  async #act(request) {
    const userState = this.#userState
    userState.hasFailed = false
    await request.catch((error) => {
      warn(error)
      userState.hasFailed = true
    })
    this.#draw()
  }

  get #hasPush() {
    return ![null, 'false'].includes(this.getAttribute('push'))
  }

  #startPush() {
    return push.start(this.#mailbox, this.getAttribute('worker') ?? undefined)
  }

  #togglePush() {
    const undo = (error) => {
      push.stop()
      // To refuse the permission is no failure.
      if (Notification.permission === 'granted') throw error
    }
    this.#act(push.chosenTopic === this.topic ? push.stop() : this.#startPush().catch(undo))
    this.#draw()
  }

  #clear() {
    for (const row of this.#rows.values()) row.remove()
    this.#rows.clear()
    this.#userState.hasFailed = false
    this.#draw()
  }

  #restyle() {
    this.#look = undefined
    this.#draw()
  }

  #draw() {
    if (this.#isDrawPending) return
    this.#isDrawPending = true
    queueMicrotask(() => {
      this.#isDrawPending = false
      if (this.isConnected && !this.#mailbox) this.#connect()
      const { lang } = this.closest('[lang]') ?? document.documentElement
      const language = lang.match(VALID_LANGUAGE)?.[0]
      const words = { ...WORDS, ...this.#words }
      this.#look ??= { words, language, formatTime: timeFormat(language), renderEntry: this.#renderEntry }
      const view = this.#mailbox?.view(this.#tab) ?? { ...NOTHING, status: 'signedOut' }
      // Each page renews the user's pushes, or ends those of the user before her.
      if (this.#hasPush && view.status === 'live' && !this.#userState.lastView && push.chosenTopic) {
        if (push.chosenTopic === this.topic) this.#startPush().catch(warn)
        else push.stop()
      }
      this.#drawBell(view, this.#look)
      if (this.#isOpen) this.#drawPanel(view, this.#look)
    })
  }

  #drawBell({ unread, status }, { words, language }) {
    this.#bell.ariaExpanded = this.#isOpen
    this.#bell.ariaLabel = unread ? `${words.title}, ${words.count(unread)}` : words.title
    this.#badge.hidden = !unread
    setText(this.#badge, Math.min(unread, 99).toLocaleString(language) + (unread > 99 ? '+' : ''))
    if (status !== 'live') return this.#announce('')

    const [newest] = this.#mailbox.view('all').entries
    const last = this.#userState.lastView ??= { unread, offset: newest?.offset ?? '' }
    if (newest?.offset > last.offset && isUnread(newest)) {
      this.#announce(`${fieldsOf(newest.value).title || words.untitled}. ${words.count(unread)}`)
    } else if (unread !== last.unread) {
      this.#announce(words.count(unread))
    }
    if (newest?.offset > last.offset) last.offset = newest.offset
    last.unread = unread
    const isSeen = this.#isOpen && this.#tab !== 'archived' && !document.hidden
    if (newest && isSeen) push.reportSeen(this.#mailbox, newest)
  }

  #announce(text) {
    this.#regions[0].textContent = this.#isOpen ? '' : text
    this.#regions[1].textContent = this.#isOpen ? text : ''
  }

  #drawPanel(view, { words }) {
    const { entries, unread, more, status } = view
    const { hasFailed } = this.#userState
    const focused = this.shadowRoot.activeElement
    setText(this.#heading, words.title)
    setText(this.#readAll, words.markAllRead)
    this.#readAll.hidden = !unread
    this.#closer.ariaLabel = words.close
    this.#tablist.hidden = status === 'signedOut' || status === 'refused'
    for (const tab of this.#tabs) {
      setText(tab, words[tab.id])
      tab.ariaSelected = tab.id === this.#tab
      tab.tabIndex = tab.id === this.#tab ? 0 : -1
    }
    this.#scroller.setAttribute('aria-labelledby', this.#tab)

    this.#footer.hidden = this.#tablist.hidden || !this.#hasPush
    setText(this.#switch, words.push)
    setText(this.#hint, words[push.obstacle] ?? '')
    this.#switch.ariaChecked = push.chosenTopic === this.topic
    this.#switch.ariaDisabled = Boolean(push.obstacle)

    const word = status !== 'live' ? status : more ? 'loading' : `${this.#tab}Empty`
    const hasRows = entries.length > 0
    setText(this.#empty.lastChild, words[word])
    this.#empty.hidden = hasRows && word !== 'loading'
    setText(this.#notice, hasFailed ? words.failed : hasRows && status === 'offline' ? words.offline : '')
    this.#notice.classList.toggle('failed', Boolean(hasFailed))
    if (focused?.closest('[hidden]')) this.#panel.focus()
    this.#drawRows(view)
  }

  get #isNearEnd() {
    const { scrollHeight, scrollTop, clientHeight } = this.#scroller
    return scrollHeight - scrollTop - clientHeight < NEAR_END_PX
  }

  #drawRows({ entries, more, oldest, status }) {
    const [last] = [...this.#rows.keys()].sort()
    const count = entries.filter((entry) => entry.offset >= last).length + (this.#isNearEnd ? STEP_ROWS : 0)
    const shown = new Map(entries.slice(0, count).map((entry) => [entry.offset, entry]))
    // A row that new entries have pushed out of the view stays until it is loaded again.
    const isPushedOut = (offset) => more && offset < oldest
    const restoreScrollAndFocus = saveScrollAndFocus(this.#scroller, [...this.#list.children])
    for (const [offset, row] of this.#rows) {
      if (shown.has(offset) || isPushedOut(offset)) continue
      row.remove()
      this.#rows.delete(offset)
    }
    const actions = {
      mark: (offset, state) => this.#mark(offset, state),
      follow: (entry, url, event) => this.#follow(entry, url, event),
    }
    let next = this.#list.firstChild
    for (const [offset, entry] of shown) {
      const row = this.#rows.get(offset) ?? new Row(entry, actions)
      this.#rows.set(offset, row)
      row.draw(entry, this.#look, this)
      if (row.element === next) next = next.nextSibling
      else this.#list.insertBefore(row.element, next)
    }
    const added = [...this.#list.querySelectorAll('li:not([style])')].map((row) => [row, row.clientHeight])
    for (const [row, height] of added) row.style.containIntrinsicHeight = `auto ${height}px`
    restoreScrollAndFocus()
    if (count < entries.length && this.#isNearEnd) this.#draw()
    const needsOlder = more && (count > entries.length || isPushedOut(last))
    if (needsOlder && status === 'live') this.#mailbox.showOlder(this.#tab)
  }
}

function saveScrollAndFocus(scroller, rows) {
  const { scrollTop } = scroller
  const tops = rows.map((row) => row.offsetTop)
  const focused = rows.findIndex((row) => row.matches(':focus-within'))
  return () => {
    const anchor = rows.findIndex((row, index) => row.isConnected && tops[index] >= scrollTop)
    const shift = scrollTop > 0 && rows[anchor]?.offsetTop - tops[anchor]
    if (shift) scroller.scrollTop = scrollTop + shift
    if (focused < 0 || rows[focused].isConnected) return
    const nearest = [...rows.slice(focused), ...rows.reverse()].find((row) => row.isConnected)
    const target = nearest?.firstChild ?? scroller
    target.focus({ preventScroll: true })
  }
}

function moveFocus(event, [back, forth], elements, current) {
  const index = elements.indexOf(current)
  const target = elements[{ [back]: index - 1, [forth]: index + 1, Home: 0, End: elements.length - 1 }[event.key]]
  if (index < 0 || !target) return
  event.preventDefault()
  target.focus()
  return target
}

const STYLE = `
:host { display: inline-block; vertical-align: middle;
  --_paper: var(--needletail-background, light-dark(#fff, #1c212a));
  --_ink: var(--needletail-text, light-dark(#151a21, #e8ecf1));
  --_accent: var(--needletail-accent, light-dark(#1d5ce0, #8ab4ff));
  --_radius: var(--needletail-radius, 12px);
  --_dim: color-mix(in srgb, var(--_ink) 70%, var(--_paper));
  --_line: color-mix(in srgb, var(--_ink) 11%, var(--_paper));
  --_wash: color-mix(in srgb, var(--_ink) 4%, var(--_paper)) }
:host([hidden]), [hidden] { display: none !important }
* { box-sizing: border-box; margin: 0; padding: 0; border: 0 }
button, a { font: inherit; color: inherit; background: none; text-align: inherit; text-decoration: none; cursor: pointer; border-radius: 6px }
svg { display: block; width: 20px; margin: auto; fill: none; stroke: currentColor; stroke-width: 1.7; stroke-linecap: round; stroke-linejoin: round }
:focus-visible { outline: 2px solid var(--_accent); outline-offset: -2px }
.spoken { position: absolute; width: 1px; height: 1px; overflow: hidden; clip-path: inset(50%) }

[part=bell] { position: relative; display: block; padding: 8px; border-radius: 50%; outline-color: currentColor }
[part=bell]:hover { background: #8882 }
[part=bell] svg { width: 24px }
[part=badge] { position: absolute; top: 0; inset-inline-start: 21px; min-width: 18px; padding: 0 5px; border-radius: 9px;
  font-size: 11px; line-height: 18px; font-weight: 600; text-align: center; color: #fff; background: var(--needletail-badge, #d92d20) }

dialog { position: fixed; inset: var(--_y) auto auto var(--_x); width: min(27em, 100vw - 16px); height: min(36em, var(--_room));
  flex-direction: column; overflow: hidden; outline: 0 !important; border: 1px solid var(--_line); border-radius: var(--_radius);
  color: var(--_ink); background: var(--_paper); box-shadow: 0 12px 32px #0002;
  font-size: clamp(14px, .9em, 20px); font-weight: 400; line-height: 1.4; text-align: left; text-transform: none; text-shadow: none; letter-spacing: 0; white-space: normal }
dialog:dir(rtl) { text-align: right }
[open], :popover-open { display: flex; animation: enter .16s }
:modal { inset: auto 0 0; width: auto; max-width: none; height: 90%; max-height: none; border: 0; border-radius: var(--_radius) var(--_radius) 0 0 }
:modal::backdrop { background: #0007 }
.head { display: flex; align-items: center; min-height: 3.5em; padding: .4em .7em 0 }
h2 { flex: 1; padding: 0 .6em; font-size: 1.15em; font-weight: 600 }
[part=button] { padding: .4em .7em; font-size: .93em; font-weight: 500; color: var(--_accent) }
[part=button]:hover { background: var(--_line) }
.close, .more { flex: none; width: 44px; height: 44px; color: var(--_dim) }
:popover-open .close { display: none }
[role=tablist] { display: flex; padding: 0 .7em; border-bottom: 1px solid var(--_line) }
[role=tab] { padding: .7em; font-weight: 500; color: var(--_dim) }
[aria-selected=true] { color: var(--_ink); background: linear-gradient(var(--_accent) 0 0) bottom / calc(100% - 1.4em) 2px no-repeat }

[role=tabpanel] { position: relative; flex: 1; overflow: hidden auto; overscroll-behavior: contain;
  scrollbar-width: thin; scrollbar-color: #8886 #0000 }
ul { margin-top: -1px }
li { position: relative; display: block; border-top: 1px solid var(--_line) }
li[part~=unread]::after { content: ''; position: absolute; top: 1.9em; inset-inline-start: .45em; border: 4px solid var(--_accent); border-radius: 50% }
@supports (overflow-anchor: auto) { li[style] { content-visibility: auto } }
.new { animation: arrive 2.4s }
.link { display: block; width: 100% }
.link:empty { position: absolute; inset: 0 }
.content, ::slotted(*) { padding: .85em 1.4em !important; padding-inline-end: 44px !important; overflow-wrap: anywhere; hyphens: auto }
.content { display: grid; grid-template-columns: auto 1fr; align-content: start; gap: .1em .85em }
[part=icon] { display: grid; grid-row: span 3; width: 2.5em; height: 2.5em; overflow: hidden; border-radius: 50%; color: var(--_dim); background: var(--_line) }
img { width: 100%; aspect-ratio: 1; object-fit: cover }
[dir] { display: -webkit-box; -webkit-box-orient: vertical; overflow: hidden }
a [dir] { -webkit-line-clamp: 3 }
[part~=unread] [part=title] { font-weight: 600 }
[part=text], time { color: var(--_dim) }
time { font-size: .85em }
.more { position: absolute; top: 0; inset-inline-end: 0; svg { stroke-width: 3 } }
.actions { position: relative; display: none; flex-wrap: wrap; gap: .5em; padding: 0 1em .85em; padding-inline-start: 4.75em }
.actions button { padding: .6em .9em; color: var(--_ink); border: 1px solid var(--_line); background: var(--_paper) }
[aria-expanded=true] + .actions { display: flex }
@media (hover: hover) and (not (any-pointer: coarse)) { li:hover { background: var(--_wash) } li:not(:hover, :focus-within) [aria-expanded=false].more { opacity: 0 } }

.empty { padding: 1em; text-align: center; color: var(--_dim) }
.empty svg { display: none; width: 52px; padding: 12px; border-radius: 50%; background: var(--_wash) }
:empty + .empty { display: grid; place-content: center; gap: 1em; height: 100%; svg { display: block } }
.notice:not(:empty) { padding: .7em 1.4em; background: var(--_line) }
.notice.failed { color: var(--_paper); background: var(--_ink) }
[part=push] { order: 1; border-top: 1px solid var(--_line) }
[role=switch] { display: flex; justify-content: space-between; align-items: center; gap: 1em; width: 100%; padding: .85em 1.4em }
[role=switch]::after { content: ''; flex: none; width: 34px; height: 20px; border-radius: 10px; forced-color-adjust: none;
  background: radial-gradient(circle, var(--_paper) 7px, #0000 8px) 0 / 20px no-repeat color-mix(in srgb, var(--_ink) 48%, var(--_paper)) }
[aria-checked=true]::after { background-color: var(--_accent); background-position: 100% }
[role=switch]:dir(rtl)::after { scale: -1 1 }
[aria-disabled=true]::after { opacity: .4 }
#hint:not(:empty) { margin-top: -.5em; padding: 0 1.5em 1em; font-size: .93em; color: var(--_dim) }
@keyframes enter { from { opacity: 0 } }
@keyframes arrive { from { background: color-mix(in srgb, var(--_accent) 16%, var(--_paper)) } }
@media (prefers-reduced-motion) { * { animation: none !important } }
@media (forced-colors) { [aria-selected=true] { text-decoration: underline } }`

if (globalThis.customElements && !customElements.get('needletail-inbox')) {
  customElements.define('needletail-inbox', NeedletailInbox)
}
