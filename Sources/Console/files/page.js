// What the pages share.

export const all = (selector, inside = document) => [...inside.querySelectorAll(selector)]
export const one = (selector, inside = document) => inside.querySelector(selector)

// Text is never markup: whatever people store is shown as they wrote it.
export function element(tag, className, ...content) {
  const made = document.createElement(tag)
  if (className) made.className = className
  made.append(...content)
  return made
}

// A command's lines may wrap between its words, but never at a hyphen or a slash inside one.
export const wholeWords = (text) => text.split(/(\s+)/).map((part, at) => at % 2 ? part : element('span', 'whole', part))

// Starts the glow again, also where the last one has not faded yet.
export function glow(lit) {
  lit.classList.remove('now')
  lit.getBoundingClientRect()
  lit.classList.add('now')
}

// Makes a button copy the code beside it.
export function copyable(button) {
  button.addEventListener('click', async () => {
    const code = button.parentNode.querySelector('code')
    // The selection can be copied where a page came over plain HTTP, and the clipboard can't be written.
    getSelection().selectAllChildren(code)
    try { await navigator.clipboard.writeText(code.textContent) } catch { document.execCommand('copy') }
    button.textContent = 'Copied'
    setTimeout(() => { button.textContent = 'Copy' }, 1500)
  })
  return button
}

all('[data-copy]').forEach(copyable)
