// Colours the samples of /docs. It knows comments, strings, numbers and a few keywords, and parses nothing else.
import { element, wholeWords } from './page.js'

const quoted = /"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'/
const number = /(?<![\w.-])\d[\d_]*(?:\.\d+)?(?![\w.])/
const hashComment = /(?<!\S)#.*/
const slashComment = /(?<!\S)\/\/.*/
const anyOf = (...patterns) => new RegExp(patterns.map((pattern) => pattern.source).join('|'))
const keywords = (list) => new RegExp(`(?<![\\w./-])(?:${list.replaceAll(' ', '|')})(?![\\w/-])`)

const shell = { comment: hashComment, string: quoted, variable: /\$\w+|\b[A-Z_]+(?==)/, keyword: /(?<=^|\$\(|[|&;] )[a-z.][\w./-]*/ }
const settings = { comment: hashComment, string: quoted, variable: /\$\w+/, keyword: /(?<=^ *)[a-z_]+/ }
const javascript = {
  comment: slashComment,
  string: anyOf(quoted, /`[^`]*`/),
  number,
  keyword: keywords('import export from const let function async await return if else for of new try catch throw'),
}

// The names of the fields are classes of style.css. Where two patterns match at one position, the first wins.
const grammars = {
  sh: shell,
  js: javascript,
  jsx: javascript,
  html: { ...javascript, keyword: anyOf(/<\/?[a-z][\w-]*>?/, javascript.keyword) },
  json: { keyword: /"[^"\n]*"(?=:)/, string: quoted, number: anyOf(number, keywords('true false null')) },
  python: {
    comment: hashComment,
    string: quoted,
    number,
    keyword: keywords('import from def class lambda async await return yield if else for in with as try except finally raise'),
  },
  swift: { comment: slashComment, string: quoted, number, keyword: keywords('import let var func try await for in if else return') },
  sql: { comment: /--.*/, string: /'[^']*'/, number, keyword: /\b[A-Z]{2,}\b/ },
  lua: { comment: /--.*/, string: quoted, number, keyword: keywords('local function if then else end return') },
  nginx: settings,
  caddyfile: settings,
  yaml: settings,
}

// The class of each character: an empty one for plain text.
function classesOf(text, grammar) {
  const classes = new Array(text.length).fill('')
  const groups = Object.entries(grammar).map(([name, pattern]) => `(?<${name}>${pattern.source})`)
  if (!groups.length) return classes
  for (const match of text.matchAll(new RegExp(groups.join('|'), 'gm'))) {
    const name = Object.keys(grammar).find((name) => match.groups[name] !== undefined)
    classes.fill(name, match.index, match.index + match[0].length)
  }
  return classes
}

function* colouredRuns(word, classes) {
  let start = 0
  for (let end = 1; end <= word.length; end++) {
    if (end < word.length && classes[end] === classes[start]) continue
    const run = word.slice(start, end)
    yield classes[start] ? element('span', classes[start], run) : run
    start = end
  }
}

// Like `wholeWords`, with colours. A language without a grammar stays plain.
export function highlight(text, language) {
  const classes = classesOf(text, grammars[language] ?? {})
  const parts = wholeWords(text)
  let offset = 0
  for (const part of parts) {
    const characters = part.textContent ?? part
    const end = offset + characters.length
    if (part instanceof Element) part.replaceChildren(...colouredRuns(characters, classes.slice(offset, end)))
    offset = end
  }
  return parts
}
