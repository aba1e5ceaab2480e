import type { InboxEntry, Options } from './needletail.js'

/** What the bell and the service worker read in an entry's value. A plain string is its title. */
export interface NotificationValue {
  title?: string
  body?: string
  /** The row's link. It is followed only if it is relative, `http` or `https`. */
  navigate?: string
  /** The address of a picture, with the same rule. */
  icon?: string
}

/** Everything that the bell says. */
export interface InboxWords {
  /** The panel's heading, and the bell's name for a screen reader. */
  title: string
  /** What a screen reader hears of the count, such as "3 unread". */
  count: (unread: number) => string
  /** The title of an entry that has none. */
  untitled: string
  all: string
  unread: string
  archived: string
  markAllRead: string
  markRead: string
  markUnread: string
  archive: string
  restore: string
  /** The button that reveals a row's actions. */
  more: string
  close: string
  loading: string
  allEmpty: string
  unreadEmpty: string
  archivedEmpty: string
  offline: string
  signedOut: string
  /** The token may not read this inbox, or the log is no inbox. */
  refused: string
  /** An action was undone. */
  failed: string
  push: string
  pushDenied: string
  pushUnsupported: string
}

/** Call `preventDefault()` to follow the link yourself. `url` is whole, and undefined if the row has no link. */
export type InboxClickEvent<Value = any> = CustomEvent<{ entry: InboxEntry<Value>, url: string | undefined }>

/** The element `<needletail-inbox>`. Importing this module defines it. */
export class NeedletailInbox<Value = any> extends HTMLElement {
  /** The inbox, as `TABLE/KEY`. Without one, the bell is signed out. */
  topic: string | null
  /** Takes the place of `token-url`. Another token or function counts as another user, so the bell loads again. */
  token: Options['token'] | null
  /** Replaces some or all of the English words. */
  words: Partial<InboxWords> | undefined
  /** Draws the content of a row, and again when its state changes. If it returns nothing, the row looks as usual. */
  renderEntry: ((entry: InboxEntry<Value>) => Node | string | null | undefined) | undefined
  /** Call it before a sign-out. It turns the switch for Web Push off. It takes at most two seconds, and never rejects. */
  stopPush(): Promise<void>
}

/** The tag's attributes and properties, for the types of a framework's templates. */
export interface InboxProps extends Partial<Pick<NeedletailInbox, 'topic' | 'token' | 'words' | 'renderEntry'>> {
  node?: string
  'token-url'?: string
  push?: boolean
  worker?: string
}

declare global {
  interface HTMLElementTagNameMap {
    'needletail-inbox': NeedletailInbox
  }
  interface GlobalEventHandlersEventMap {
    'needletail-click': InboxClickEvent
  }
}
