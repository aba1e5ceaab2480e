// Who listens to what, and all other connections, on every node.
import { ask, complain, every, get } from '../api.js'
import { guarded, h, headline, rowHead, say, table } from '../parts.js'
import { count, number } from '../words.js'

const rowsMax = 100
const protocols = { http: 'HTTP', http2: 'HTTP/2', sse: 'Server-Sent Events', websocket: 'WebSocket', resp: 'Redis', ftp: 'FTP',
  'ftp-data': 'FTP transfer' }

export function show(place, { signal }) {
  let connections = []
  const head = headline('Listeners'), more = h('p.dim')
  const search = h('input.m', { type: 'search', placeholder: 'Name, topic or address', 'aria-label': 'Search the connections',
    spellcheck: 'false', oninput: draw })
  const list = table('Connections', ['Who', 'Listens to', 'Protocol', 'From', 'Node', '_End'],
    ({ user, topics, topic_count, protocol, address, node }) => [
      rowHead(user ?? h('span.dim', 'no name')),
      h('td.m.long', topics.join(', '), topic_count > topics.length && ` and ${number(topic_count - topics.length)} more`),
      h('td', protocols[protocol] ?? protocol),
      h('td.m', address), h('td.m', node),
      h('td.r', guarded('End', address, 'Its client may connect again.', () =>
        ask('DELETE', `/admin/connections/${encodeURIComponent(address)}?node=${encodeURIComponent(node)}`).then(load).catch(complain))),
    ], 'No connection matches.')
  place.append(head, h('div.stack', search, list, more))

  function draw() {
    const found = connections.filter(({ user, topics, address, node }) =>
      [user ?? '', address, node, ...topics].some((text) => text.includes(search.value)))
    list.show(found.slice(0, rowsMax))
    say(more, found.length > rowsMax ? `${rowsMax} of ${number(found.length)}. Search to see others.` : '')
  }

  async function load() {
    const answer = await get('/admin/connections?all=1')
    connections = answer.connections
      .sort((a, b) => !a.topics.length - !b.topics.length || (a.address < b.address ? -1 : 1))
    const listeners = connections.filter(({ topics }) => topics.length).length
    const total = Math.max(answer.count, connections.length), isCut = total > connections.length
    head.say(isCut ? `${count(total, 'connection')}.` : listeners === 1 ? '1 listener.' : listeners ? `${number(listeners)} listeners.` : 'No listeners.',
      answer.silent?.length ? `The connections of ${answer.silent.join(', ')} are missing, because they did not answer.`
        : isCut ? `The list has ${number(connections.length)} of them.` : `${count(total, 'connection')} in all, including this page’s.`)
    draw()
  }
  every(2000, signal, load)
}
