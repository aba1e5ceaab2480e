// The nodes as this one hears them. The worst news is the heading.
import { command, h, headline, rowHead, section, table, tickChart } from '../parts.js'
import { hidden, nodeTrouble, onPulse, pulse, silentNodes } from '../pulse.js'
import { duration, number } from '../words.js'

const ticks = 75

export function show(place, { signal }) {
  const head = headline(), advice = h('div.two')
  const guide = (text) => h('p', h('a', { href: '/docs/cluster' }, 'The guide to clusters'), text)
  const list = table('Nodes', ['Node', `Lag, last ${ticks} seconds`, 'Behind>', 'Last heard>'], ({ node, lags, isMe, silence }) => {
    const isSilent = node.status === 'dead'
    const roles = [node.leader && 'leader', isMe && 'this one', node.status === 'draining' && 'shutting down',
      node.engine === 'away' && 'its engine is away', node.caught_up === false && 'catching up'].filter(Boolean)
    return [
      rowHead(isSilent ? h('b.bad', `${node.node_id} is silent`) : node.node_id, ' ', h('small', roles.join(', ')), h('br'),
        h('span.m.dim', node.address)),
      h('td.beats', tickChart(isSilent ? 'Silent' : `At most ${Math.max(0, ...lags)} ms behind`, lags, ticks)),
      h('td.r', isSilent ? 'no answer' : `${number(node.lag_ms ?? 0)} ms`),
      h('td.r', !node.last_heartbeat ? 'never' : silence < 1000 ? 'now' : `${duration(silence)} ago`),
    ]
  })
  place.append(head, list, advice)

  let advised
  onPulse(signal, () => {
    const { nodes, samples, metrics, isHidden } = pulse
    list.hidden = isHidden
    if (isHidden) return head.say(...hidden)
    const lag = Math.max(...nodes.map((node) => node.lag_ms ?? 0))
    head.say(...nodeTrouble() ?? (nodes.length > 1
      ? [`All ${nodes.length} nodes answer.`, `Each holds every record. The slowest is ${number(lag)} ms behind.`]
      : ['This node runs alone.', 'It holds the only copy of its records.']))
    list.show(nodes.map((node) => ({
      node, isMe: node.node_id === metrics.node_id, silence: metrics.timestamp - node.last_heartbeat,
      lags: samples.slice(-ticks).map(({ lags }) => lags.get(node.address)).filter((lag) => lag !== undefined),
    })))

    const silent = silentNodes(), state = `${nodes.length} ${silent.map((node) => node.node_id)}`
    if (state === advised) return
    advised = state
    advice.replaceChildren(silent.length
      ? section('What to do', h('p', 'Start the silent node again, on its machine. It catches up by itself.'),
        command('sudo systemctl start needletail'), guide(' says how to replace a machine that is gone for good.'))
      : section('Add a node', guide(' has the steps. Three nodes outlive the loss of one.')))
  })
}
