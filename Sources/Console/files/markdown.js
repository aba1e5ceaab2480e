// As much of Markdown as our own pages use: headings, paragraphs, lists, tables, code, links.

// The name of a heading in an address.
export const anchor = (text) => text.toLowerCase().replace(/[^\w\s-]/g, '').trim().replace(/\s/g, '-')

export function* blocks(text) {
  const lines = text.split('\n')
  for (let at = 0; at < lines.length; at++) {
    const line = lines[at]
    const rest = (isPart) => {
      const found = []
      while (at < lines.length && isPart(lines[at])) found.push(lines[at++])
      at--
      return found
    }
    const heading = line.match(/^(#{1,4}) (.*)/)
    if (!line.trim() || line.startsWith('<!--')) continue
    if (heading) yield { kind: 'heading', level: heading[1].length, text: heading[2] }
    else if (line.startsWith('```')) {
      at++
      const code = rest((l) => !l.startsWith('```'))
      at++
      yield { kind: 'code', language: line.slice(3).trim(), text: code.join('\n') }
    } else if (line.startsWith('|')) {
      const rows = rest((l) => l.startsWith('|')).map((row) => row.slice(1).replace(/\|\s*$/, '')
        .split(/(?<!\\)\|/).map((cell) => cell.trim().replaceAll('\\|', '|')))
      yield { kind: 'table', rows: rows.filter((row) => !row.every((cell) => /^:?-+:?$/.test(cell))) }
    } else if (/^(-|\d+\.) /.test(line)) {
      const items = []
      for (const part of rest((l) => /^(-|\d+\.) |^ +\S/.test(l))) {
        if (/^\S/.test(part)) items.push(part.replace(/^\S+ /, ''))
        else items[items.length - 1] += ' ' + part.trim()
      }
      yield { kind: 'list', isNumbered: /^\d/.test(line), items }
    } else if (/^!\[/.test(line)) yield { kind: 'image' }
    else yield { kind: 'paragraph', text: rest((l) => l.trim() && !/^(```|\||#{1,4} |- |<!--)/.test(l)).join(' ') }
  }
}

// The commands of a transcript, without their `$`. Each comes with the lines that it prints.
export function transcriptSteps(text) {
  const steps = []
  for (const line of text.split('\n')) {
    const last = steps.at(-1)
    if (line.startsWith('$ ')) steps.push({ command: line.slice(2), output: [] })
    else if (!last.output.length && /(\\|\||&&)$/.test(last.command)) last.command += `\n${line}`
    else last.output.push(line)
  }
  return steps
}

// Text with `code`, **weight** and [links](address), as elements. `link` says where an address leads; a link
// that leads nowhere is its text.
export function* inline(text, link) {
  const marks = /`([^`]+)`|\*\*(.+?)\*\*|\[((?:`[^`]*`|[^\]])+)\]\(([^)\s]+)\)|<(https?:[^>]+)>/g
  let end = 0
  for (const mark of text.matchAll(marks)) {
    if (mark.index > end) yield text.slice(end, mark.index)
    end = mark.index + mark[0].length
    const [, code, strong, label, address, plain] = mark
    const made = document.createElement(code ? 'code' : strong ? 'b' : 'a')
    made.append(...(code ? [code] : plain ? [plain] : inline(strong || label, link)))
    const target = plain || (address && link(address))
    if (target) made.href = target
    if (made.localName === 'a' && !target) yield* made.childNodes
    else yield made
  }
  if (end < text.length) yield text.slice(end)
}
