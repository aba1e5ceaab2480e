// What the admin's views know of the node. It is asked once a second for all of them.
import { every, get } from './api.js'
import { notice } from './parts.js'
import { count, duration } from './words.js'

const samplesMax = 900

// `isHidden`: --operations or a proxy keeps the metrics from this address.
export const pulse = { metrics: null, nodes: [], samples: [], unready: '', isHidden: false }
const beats = new EventTarget()

export function onPulse(signal, draw) {
  beats.addEventListener('beat', draw, { signal })
  if (pulse.metrics || pulse.isHidden) draw()
}

function record(metrics, members) {
  const last = pulse.metrics, seconds = (metrics.timestamp - last?.timestamp) / 1000
  // A restart sets the counters back.
  const rate = (of) => Math.max(0, Math.round((of(metrics) - of(last)) / seconds))
  pulse.metrics = metrics
  pulse.nodes = Object.entries(members).map(([address, node]) => ({ address, ...node }))
    .sort((a, b) => a.address.localeCompare(b.address))
  if (!(seconds > 0)) return
  pulse.samples.push({
    requests: rate((m) => m.requests.total), events: rate((m) => m.subscribers.events),
    lags: new Map(pulse.nodes.map((node) => [node.address, node.status === 'dead' ? null : node.lag_ms ?? 0])),
  })
  if (pulse.samples.length > samplesMax) pulse.samples.shift()
}

export function startPulse() {
  const running = new AbortController()
  every(1000, running.signal, async () => {
    try {
      const metrics = await get('/metrics')
      record(metrics, await get('/membership?detail=1'))
      pulse.unready = await get('/ready').then(() => '', (error) => error.status ? error.message : '')
      notice('unready', pulse.unready && 'This node is not ready.', `${pulse.unready}.`)
    } catch (error) {
      if (error.status !== 404 && error.status !== 403) throw error
      pulse.isHidden = true
      running.abort()
    }
    beats.dispatchEvent(new Event('beat'))
  })
}

export const hidden = ['This address has no metrics.',
  'Open the console at the address of --operations, or bypass the proxy that hides them. Keys and live updates work here.']

export const silentNodes = () => pulse.nodes.filter((node) => node.status === 'dead')

// The figures of the map, if the cluster has one.
export const ownMap = () => pulse.nodes.find((node) => node.map)?.map

// The worst news about the nodes, and what it means; nothing if all answer.
export function nodeTrouble() {
  const silent = silentNodes(), left = pulse.nodes.length - silent.length
  if (!silent.length) return
  const [{ node_id, last_heartbeat }] = silent
  const since = last_heartbeat ? `has been silent for ${duration(pulse.metrics.timestamp - last_heartbeat)}` : 'is silent'
  const lost = ownMap()?.unreachable
  if (lost) {
    return [`${count(lost, 'group')} of 128 ${lost > 1 ? 'have' : 'has'} no live replica.`,
      `${left} of ${pulse.nodes.length} nodes answer. Requests for keys in those groups fail until a replica is back.`]
  }
  return [silent.length > 1 ? `${count(silent.length, 'node')} are silent.` : `${node_id} ${since}.`,
    `${left} of ${pulse.nodes.length} nodes answer. ${left > silent.length
      ? 'They are a majority, so reads, writes and live updates still work.'
      : 'That is not a majority, so writes to ordered and strong tables are refused.'}`]
}

// The shared tables, for the admin; null if this address does not have the admin's API.
let hasTables = true
export async function listTables() {
  try {
    if (hasTables) return (await get('/admin/tables')).tables
  } catch (error) {
    if (error.status !== 404) throw error
    hasTables = false
  }
  return null
}
