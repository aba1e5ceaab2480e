// The nodes as this one sees them. The worst news is the heading.
import { every, get } from '../api.js'
import { command, h, headline, rowHead, section, setText, table, tickChart } from '../parts.js'
import { hidden, nodeTrouble, onPulse, ownMap, pulse, silentNodes } from '../pulse.js'
import { count, duration, number } from '../words.js'

const ticks = 75

// A row of the 128 groups for each node.
function mapPicture(signal) {
  const caption = h('p.dim')
  const rows = table('Groups by node', ['Node', 'Groups 0 to 127', 'Holds>', 'Primary of>'], ({ name, isSilent, marks }) => {
    const sum = (...kinds) => marks.filter((mark) => kinds.includes(mark)).length
    const moves = [sum('gains') && `gains ${sum('gains')}`, sum('leaves') && `gives up ${sum('leaves')}`].filter(Boolean)
    const heights = { primary: 100, holds: 55, gains: 55, leaves: 25 }
    return [
      rowHead(name, ' ', h('small', isSilent ? 'silent' : moves.join(', '))),
      h('td.groups', h(isSilent ? 'svg.silent' : 'svg', { viewBox: '0 0 128 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
        marks.map((mark, x) => mark && h(`rect.${mark}`, { x: x + .1, width: .8, y: 100 - heights[mark], height: heights[mark] })))),
      h('td.r', number(sum('primary', 'holds'))), h('td.r', number(sum('primary'))),
    ]
  })
  const picture = section('Data placement', caption, rows)
  picture.hidden = true
  every(1000, signal, async () => {
    if (!ownMap()) return picture.hidden = true
    const { groups, moves, moving } = await get('/membership?map=1')
    picture.hidden = false
    setText(caption, `Keys fall into 128 groups. A tall bar marks a group's primary, and a short bar another replica. ${
      moving ? `Orange marks moving groups: ${count(moving, 'group')}.` : 'No group is moving.'}`)
    rows.show(pulse.nodes.map(({ address, node_id, status }) => {
      const marks = groups.map((holders) => holders[0] === address ? 'primary' : holders.includes(address) ? 'holds' : null)
      for (const move of moves) for (const role of ['gains', 'leaves']) if (move[role].includes(address)) marks[move.group] = role
      return { name: node_id, isSilent: status === 'dead', marks }
    }))
  })
  return picture
}

export function show(container, { signal }) {
  const head = headline(), advice = h('div.two')
  const guide = (text) => h('p', h('a', { href: '/docs/cluster' }, 'The guide to clusters'), text)
  const list = table('Nodes', ['Node', `Lag, last ${ticks} seconds`, 'Behind>', 'Last heartbeat>'], ({ node, lags, isMe, silence }) => {
    const isSilent = node.status === 'dead'
    const roles = [node.leader && 'leader', isMe && 'this one', node.status === 'draining' && 'shutting down',
      node.engine === 'disconnected' && 'NATS disconnected', node.caught_up === false && 'catching up'].filter(Boolean)
    return [
      rowHead(isSilent ? h('b.bad', `${node.node_id} is silent`) : node.node_id, ' ', h('small', roles.join(', ')), h('br'),
        h('span.m.dim', node.address)),
      h('td.beats', tickChart(isSilent ? 'Silent' : `At most ${Math.max(0, ...lags)} ms behind`, lags, ticks)),
      h('td.r', isSilent ? 'no answer' : `${number(node.lag_ms ?? 0)} ms`),
      h('td.r', !node.last_heartbeat ? 'never' : silence < 1000 ? 'now' : `${duration(silence)} ago`),
    ]
  })
  container.append(head, list, mapPicture(signal), advice)

  let advised
  onPulse(signal, () => {
    const { nodes, samples, metrics, isHidden } = pulse
    list.hidden = isHidden
    if (isHidden) return head.setLines(...hidden)
    const lag = Math.max(...nodes.map((node) => node.lag_ms ?? 0))
    const held = ownMap() ? `${ownMap().replicas} of them hold each record of a spread table.` : 'Each holds every record.'
    head.setLines(...nodeTrouble() ?? (nodes.length > 1
      ? [`All ${nodes.length} nodes answer.`, `${held} The slowest is ${number(lag)} ms behind.`]
      : ['This node runs alone.', 'It holds the only copy of its records.']))
    list.show(nodes.map((node) => ({
      node, isMe: node.node_id === metrics.node_id, silence: metrics.timestamp - node.last_heartbeat,
      lags: samples.slice(-ticks).map(({ lags }) => lags.get(node.address)).filter((lag) => lag !== undefined),
    })))

    const silent = silentNodes(), state = `${nodes.length} ${silent.map((node) => node.node_id)}`
    if (state === advised) return
    advised = state
    advice.replaceChildren(silent.length
      ? section('What to do', h('p', 'Restart the node that does not answer. It catches up by itself.'),
        command('sudo systemctl start needletail'), guide(' says how to replace a machine that is gone for good.'))
      : section('Add a node', guide(' has the steps. Three nodes survive the loss of one.')))
  })
}
