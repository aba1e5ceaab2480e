// Shows the pages of the project's `docs` folder, which are in the binary as they are: so they are always
// those of the version that runs. Markdown becomes elements, never markup.
import { all, element, one, copyable, wholeWords } from './page.js'
import { highlight } from './highlight.js'
import { anchor, blocks, inline, transcriptSteps } from './markdown.js'
import { offerSearch } from './search.js'

const languages = { sh: 'curl', js: 'JavaScript', python: 'Python' }
const name = location.pathname.split('/')[2] || 'README'

const fetchPage = async (name) => (await fetch(`/assets/docs/${name}.md`)).text()

// Pages are served by name, without their folder. A link to another file of the repository has no page here.
function link(target) {
  const [, page, fragment = ''] = target.match(/^(?:(?:\.\.\/)?(?:guides|reference|internals)\/|\.\.\/(?=README))?([\w-]+)\.md(#.*)?$/) || []
  if (page) return page === 'README' ? `/docs${fragment}` : `/docs/${page}${fragment}`
  return /^(https?:|#|\/)/.test(target) ? target : null
}

function code(text, language) {
  const shown = element('div', 'cmd', element('code', '', ...highlight(text, language)))
  shown.append(copyable(element('button', '', 'Copy')))
  return shown
}

const output = (text) => element('pre', 'out', ...wholeWords(text))

// Each command has its own Copy button, which leaves out the `$` and the output.
function transcript(text) {
  const container = element('div', 'stack tight transcript')
  for (const step of transcriptSteps(text)) {
    container.append(code(step.command, 'sh'))
    const printed = step.output.join('\n').trimEnd()
    if (printed) container.append(output(printed))
  }
  return container
}

// Output and replies are to be read, all else to be copied.
function codeBlock({ text, language }) {
  if (text.startsWith('$ ')) return transcript(text)
  if (language === 'json') return element('pre', 'out json', ...highlight(text, language))
  return ['', 'text'].includes(language) ? output(text) : code(text, language)
}

// The same call in several languages: one is shown, and the choice holds for all pages.
function samples(group) {
  const container = element('div', 'stack tight samples')
  const choice = element('div', 'row')
  for (const { language, text } of group) {
    const button = element('button', 'plain', languages[language])
    button.dataset.language = language
    button.addEventListener('click', () => choose(language))
    choice.append(button)
    const shown = code(text, language)
    shown.dataset.language = language
    container.append(shown)
  }
  container.prepend(choice)
  return container
}

function choose(language) {
  localStorage.setItem('language', language)
  for (const container of document.querySelectorAll('.samples')) {
    const has = container.querySelector(`.cmd[data-language=${language}]`) ? language : 'sh'
    for (const part of container.querySelectorAll('.cmd')) part.hidden = part.dataset.language !== has
    for (const button of container.querySelectorAll('button[data-language]')) {
      button.ariaPressed = button.dataset.language === has
    }
  }
}

function draw(markdown) {
  const drawn = []
  let group = []
  const endGroup = () => {
    if (group.length > 1) drawn.push(samples(group))
    else drawn.push(...group.map(codeBlock))
    group = []
  }
  for (const block of blocks(markdown)) {
    // Samples speak to the node that shows them. A proxy's settings name the node as the proxy sees it.
    if (/^(sh|js|python|html|console)$/.test(block.language)) {
      block.text = block.text.replaceAll('http://127.0.0.1:6660', location.origin)
        .replaceAll('127.0.0.1:6660', location.host)
    }
    if (block.kind === 'code' && languages[block.language] && !group.some((b) => b.language === block.language)) {
      group.push(block)
      continue
    }
    endGroup()
    drawn.push(shape(block))
  }
  endGroup()
  return drawn.filter(Boolean)
}

const rich = (tag, text) => element(tag, '', ...inline(text, link))

function shape(block) {
  switch (block.kind) {
    case 'heading': {
      const heading = rich(`h${block.level}`, block.text)
      heading.id = anchor(heading.textContent)
      return heading
    }
    case 'code': return codeBlock(block)
    case 'table': {
      const [head, ...rows] = block.rows
      const line = (cells, tag) => element('tr', '', ...cells.map((cell) => rich(tag, cell)))
      const isBare = head.every((cell) => !cell)
      return element('div', 'scroll', element('table', '', ...(isBare ? [] : [element('thead', '', line(head, 'th'))]),
        element('tbody', '', ...rows.map((row) => line(row, 'td')))))
    }
    case 'list': return element(block.isNumbered ? 'ol' : 'ul', 'points', ...block.items.map((item) => rich('li', item)))
    case 'image': return null
    default: return rich('p', block.text)
  }
}

// The names of the index's pages. Those under "More" are folded away, unless one of them is open.
function drawIndex(markdown) {
  const more = element('details', '', element('summary', '', 'More'))
  let section = one('#index')
  for (const block of blocks(markdown)) {
    if (block.kind === 'heading' && block.text === 'More') section = section.appendChild(more)
    else if (block.kind === 'heading' && block.level > 1) section.append(rich('h2', block.text))
    else if (block.kind === 'table') section.append(element('ul', '', ...block.rows.slice(1).map(([name]) => rich('li', name))))
  }
  const current = all('#index a').find((link) => link.pathname === location.pathname)
  if (current) current.ariaCurrent = 'page'
  more.open = more.contains(current ?? null)
}

const [index, page] = await Promise.all([fetchPage('README'), fetchPage(name)])
one('#text').replaceChildren(...draw(page))
const title = one('#text h1')?.textContent || 'Docs'
document.title = `${title} · Needletail`
drawIndex(index)
offerSearch([...new Set([...document.querySelectorAll('#index a')].map((a) => a.pathname.split('/')[2]))], fetchPage)
choose(localStorage.getItem('language') || 'sh')
// The anchor that the address names was not there yet when the browser looked for it.
if (location.hash) document.getElementById(decodeURIComponent(location.hash.slice(1)))?.scrollIntoView()
