// Webhooks and push subscriptions: what each has pending, and why its last try failed.
import { complain, every, get, request } from '../api.js'
import { command, guarded, h, headline, rowHead, setText, table } from '../parts.js'
import { count, moment, number } from '../words.js'

const rowsMax = 100

export function show(container, { me, signal }) {
  const path = me.isAdmin ? '/admin/hooks' : '/hooks', head = headline('Hooks'), more = h('p.dim')
  const list = table('Hooks', ['Name', 'Subscribes to', 'Sends to', 'Pending>', 'Last error', '_Delete'], (hook) => [
    rowHead(hook.name, me.isAdmin && h('div', h('small.dim', hook.owner))),
    h('td.m.long', hook.topics.join(', ')),
    h('td.long', hook.kind === 'push' && 'Web Push at ', h('span.m', hook.url),
      hook.parallel && h('div', h('small.dim', `up to ${count(hook.parallel, 'request')} at once`))),
    h('td.r', number(hook.owed)),
    h('td.long', hook.stopped && h('b.bad', 'Stopped. '),
      hook.last_error ? `${hook.last_error}${hook.last_error_at ? `, ${moment(hook.last_error_at)}` : ''}` : h('span.dim', 'none')),
    h('td.r', guarded('Delete', hook.name, 'Its pending changes are not sent.', () =>
      request('DELETE', `${path}/${encodeURIComponent(hook.id ?? hook.name)}`).then(load).catch(complain))),
  ])
  const empty = h('div.frame.stack', { hidden: true }, h('h2', 'No hooks yet'),
    me.isAdmin ? [h('p', 'This one notifies your backend of each change in the table orders.'),
      command(`curl -X PUT -H "X-API-Key: $KEY" --json '{"topics":["orders/*"],"url":"https://app.example/orders"}' ${location.origin}/hooks/orders`)]
      : h('p', 'A page creates one with notify() from needletail.js.'))
  list.hidden = true
  container.append(head, empty, h('div.stack', list, more))

  async function load() {
    const { hooks, next } = await get(`${path}?limit=1000`)
    const failing = hooks.filter((hook) => hook.last_error || hook.stopped).length
    const owed = hooks.reduce((sum, hook) => sum + hook.owed, 0)
    head.setLines(!hooks.length ? 'Hooks' : failing ? `${count(failing, 'hook')} cannot deliver.` : owed ? `${count(owed, 'change')} to send.` : 'Nothing is pending.',
      'A hook sends changes to somebody who is not connected: a backend, or a closed page.')
    const worst = (hook) => 2 * hook.stopped + Boolean(hook.last_error)
    list.show(hooks.sort((a, b) => worst(b) - worst(a)).slice(0, rowsMax))
    list.hidden = !(empty.hidden = hooks.length > 0)
    setText(more, hooks.length > rowsMax ? `${rowsMax} of ${next ? 'the first ' : ''}${number(hooks.length)}, with those that fail at the top.` : '')
  }
  every(2000, signal, load)
}
