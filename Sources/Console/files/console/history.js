// The points of the Overview's charts: those that the node has kept, continued by the pulse.
import { complain, get } from './api.js'

const second = 1000
const minute = 60 * second
// The node keeps a point a second for this long, and a point a minute before that.
const fineMs = 15 * minute
// About five pixels a step in the widest chart.
const stepsMax = 240
// After a longer pause of the pulse, as in a hidden tab, only the node knows what happened.
const pauseMsMax = 5 * second
// Loading again lets the node thin out the points.
const reloadEveryMs = 5 * minute

export class NodeHistory {
  #points = []
  #loadedAt = 0
  #isLoading = false

  constructor(onLoad) {
    this.onLoad = onLoad
  }

  add(metrics) {
    const point = {
      time: metrics.timestamp, subscribers: metrics.subscribers.open, keys: metrics.key_count,
      requests: metrics.requests.total, events: metrics.subscribers.events,
    }
    const last = this.#points.at(-1)
    if (this.#isLoading || point.time <= last?.time) return
    const continues = last && point.time - last.time < pauseMsMax
    if (continues && point.time - this.#loadedAt < reloadEveryMs) this.#points.push(point)
    else this.#load()
  }

  async #load() {
    this.#isLoading = true
    try {
      const { points } = await get('/metrics?history=1')
      this.#points = points
      this.#loadedAt = points.at(-1).time
      this.onLoad()
    } catch (error) {
      complain(error)
    }
    this.#isLoading = false
  }

  // The last `rangeMs` in equal steps. Each has its start, the levels at its end, and its average rates a second.
  steps(rangeMs) {
    if (!this.#points.length) return { steps: [], stepMs: second }
    const end = this.#points.at(-1).time
    const start = Math.max(this.#points[0].time, end - rangeMs)
    const unit = end - start > fineMs ? minute : second
    const stepMs = unit * Math.max(1, Math.ceil((end - start) / stepsMax / unit))
    const steps = []
    // Steps end at round times, so that a peak keeps its height as the chart moves on.
    for (let time = start; time < end;) {
      const next = Math.min(end, time - time % stepMs + stepMs)
      const before = this.#at(time)
      const after = this.#at(next)
      // A restart sets the totals back.
      const rate = (name) => Math.max(0, after[name] - before[name]) * second / (next - time)
      steps.push({ time, subscribers: after.subscribers, keys: after.keys, requests: rate('requests'), events: rate('events') })
      time = next
    }
    return { steps, stepMs }
  }

  // Between two points the levels stay, and the totals grow evenly.
  #at(time) {
    const index = this.#points.findLastIndex((point) => point.time <= time)
    const before = this.#points[index]
    const after = this.#points[index + 1]
    if (!after) return before
    const share = (time - before.time) / (after.time - before.time)
    const total = (name) => before[name] + share * (after[name] - before[name])
    return { ...before, requests: total('requests'), events: total('events') }
  }
}
