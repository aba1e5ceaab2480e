// The search of /docs. It loads all pages at the first letter, and finds the sections that have every word.
import { element, one } from './page.js'
import { anchor, blocks } from './markdown.js'

const resultsMax = 20
const plain = (text) => text.replace(/\[([^\]]*)\]\([^)]*\)/g, '$1').replace(/`|\*\*/g, '')

function sectionsOf(name, markdown) {
  const sections = []
  for (const block of blocks(markdown)) {
    const text = plain(block.text ?? (block.items ?? block.rows?.flat() ?? []).join(' · '))
    if (block.kind === 'heading') {
      const title = sections.length ? `${sections[0].title}: ${text}` : text
      sections.push({ title, heading: text, address: `/docs/${name}#${anchor(text)}`, text: '' })
    } else if (sections.length) sections.at(-1).text += `${text} `
  }
  return sections
}

// A word counts most in the heading, and then by how often the text has it.
function score({ title, heading, text }, words) {
  const points = words.map((word) => 8 * heading.toLowerCase().includes(word) + 4 * title.toLowerCase().includes(word)
    + Math.log2(text.toLowerCase().split(word).length))
  return points.includes(0) ? 0 : points.reduce((a, b) => a + b)
}

function result({ title, address, text }, words) {
  const pattern = new RegExp(`(${words.map((word) => word.replace(/\W/g, '\\$&')).join('|')})`, 'i')
  const start = text.lastIndexOf(' ', text.search(pattern) - 60) + 1
  const excerpt = text.slice(start, start + 220).split(pattern).map((part, at) => at % 2 ? element('mark', '', part) : part)
  const link = element('a', '', element('b', '', title))
  link.href = address
  return element('li', '', link, element('p', 'dim', start ? '… ' : '', ...excerpt, text.length > start + 220 ? '…' : ''))
}

export function offerSearch(names, fetchPage) {
  const field = one('#search'), found = one('#found'), [status, list] = found.children
  let loading

  async function search() {
    loading ??= Promise.all(names.map(async (name) => sectionsOf(name, await fetchPage(name))))
    const sections = (await loading.catch(() => { loading = null }))?.flat()
    const words = field.value.toLowerCase().split(/\s+/).filter(Boolean)
    found.hidden = !(one('#text').hidden = words.length > 0)
    if (!words.length) return
    const hits = (sections ?? []).map((section) => [score(section, words), section]).filter(([points]) => points)
      .sort(([a], [b]) => b - a)
    status.textContent = !sections ? 'The node does not answer.' : !hits.length ? 'No section has all of these words.'
      : hits.length > resultsMax ? `The best ${resultsMax} of ${hits.length} sections.` : `Sections found: ${hits.length}.`
    list.replaceChildren(...hits.slice(0, resultsMax).map(([, section]) => result(section, words)))
  }

  field.addEventListener('input', search)
  // A result on the page that is open loads nothing, so the page has to come back before the browser scrolls.
  list.addEventListener('click', (event) => {
    if (event.target.closest('a')?.pathname !== location.pathname) return
    field.value = ''
    found.hidden = !(one('#text').hidden = false)
  })
  addEventListener('keydown', (event) => {
    if (event.target === field && event.key === 'Enter') one('a', list)?.click()
    if (event.target === field || event.key !== '/') return
    event.preventDefault()
    field.focus()
  })
  if (field.value) search()
}
