// What the user's programs have asked of their private space.
import { every, get } from '../api.js'
import { barChart, figure, h, headline, section } from '../parts.js'
import { bytes, count, now, number } from '../words.js'

// The node counts days in UTC.
const periods = {
  hour: { ms: 3_600_000, bars: 48, last: 'this hour', format: { weekday: 'long', hour: '2-digit', minute: '2-digit' } },
  day: { ms: 86_400_000, bars: 30, last: 'today', format: { day: 'numeric', month: 'long', timeZone: 'UTC' } },
}

// The node leaves out periods without requests.
function series(period, usage) {
  const { ms, bars } = periods[period], start = (Math.floor(now() / ms) - bars + 1) * ms
  const byTime = new Map(usage.map((entry) => [Date.parse(entry.time), entry]))
  return Array.from({ length: bars }, (_, at) => ({ ...byTime.get(start + at * ms), time: start + at * ms }))
}

export function usageChart(period, usage) {
  const entries = series(period, usage), requests = entries.map((entry) => entry.requests ?? 0), { last, format } = periods[period]
  const peak = `at most ${number(Math.max(...requests))}`
  return h('figure', barChart(`Requests each ${period}: ${peak}`, requests), h('figcaption.row.apart',
    h('small', new Date(entries[0].time).toLocaleString('en-GB', format)), h('small', peak),
    h('small', `${last}, ${number(requests.at(-1))} so far`)))
}

export const sums = (used, when = '') => [
  figure(`Reads${when}`, number(used.reads)), figure(`Changes${when}`, number(used.writes + used.deletes)),
  figure(`Received${when}`, bytes(used.bytes_in)), figure(`Sent${when}`, bytes(used.bytes_out)),
]

export function show(container, { signal }) {
  const head = headline('Usage'), days = h('div'), figures = h('dl.figures'), hours = h('div')
  container.append(head, days, figures, section('The last 48 hours', hours))
  every(10_000, signal, async () => {
    const [daily, hourly] = await Promise.all([get('/usage?period=day'), get('/usage?period=hour')])
    const month = series('day', daily.usage)
    const used = Object.fromEntries(['requests', 'reads', 'writes', 'deletes', 'failures', 'bytes_in', 'bytes_out']
      .map((name) => [name, month.reduce((sum, entry) => sum + (entry[name] ?? 0), 0)]))
    head.setLines(`${count(used.requests, 'request')} in 30 days.`,
      `${used.failures ? number(used.failures) : 'None'} failed. These are the requests to your private space, under /v1.`)
    days.replaceChildren(usageChart('day', daily.usage))
    figures.replaceChildren(...sums(used))
    hours.replaceChildren(usageChart('hour', hourly.usage))
  })
}
