// The navigation: the views in their groups, and a fold for those whose feature this node does not use.
import { every } from './api.js'
import { arrange, button, h, setText } from './parts.js'
import { onPulse, pulse } from './pulse.js'

const checkEveryMs = 30_000

const group = (name) => h('div.group', { role: 'group', 'aria-label': name })

// Fills `nav`, and returns a function that marks the open view.
export function startMenu(nav, views, me) {
  let current
  const links = new Map()
  const groups = new Map()
  for (const view of views) {
    links.set(view, h('a', { href: `#${view.name}` }, view.title, ' ', h('span.m')))
    if (!groups.has(view.group)) groups.set(view.group, group(view.group))
  }
  // Only the admin can ask what the node uses.
  const unused = new Set(views.filter((view) => me.isAdmin && view.isUsed))
  const fold = group('Not in use')
  const toggle = button('Not in use', () => setFoldOpen(fold.hidden), '.plain')
  toggle.append(h('small'))
  for (const [name, list] of groups) nav.append(h('small', { 'aria-hidden': 'true' }, name), list)
  nav.append(toggle, fold)

  function setFoldOpen(isOpen) {
    fold.hidden = !isOpen
    toggle.ariaExpanded = isOpen
    setText(toggle.lastChild, isOpen ? 'hide' : 'show')
    draw()
  }

  // While the fold is closed, the open view stands in its group.
  function draw() {
    const isFolded = (view) => unused.has(view) && !(view === current && fold.hidden)
    for (const [name, list] of groups) {
      const members = views.filter((view) => view.group === name && !isFolded(view))
      arrange(list, members.map((view) => links.get(view)))
    }
    arrange(fold, views.filter(isFolded).map((view) => links.get(view)))
    toggle.hidden = !fold.children.length
  }

  async function check(view) {
    try {
      if (await view.isUsed()) unused.delete(view)
    } catch (error) {
      // This address can't tell, so the view stays at hand. After other errors, the next check asks again.
      if (error.status === 403 || error.status === 404) unused.delete(view)
    }
  }

  setFoldOpen(false)
  every(checkEveryMs, new AbortController().signal, async () => {
    await Promise.all([...unused].map(check))
    draw()
  })
  onPulse(undefined, () => {
    for (const [view, link] of links) {
      if (view.figure && pulse.metrics) setText(link.lastChild, view.figure())
    }
  })
  return (opened) => {
    current = opened
    for (const [view, link] of links) link.ariaCurrent = view === current ? 'page' : null
    draw()
  }
}
