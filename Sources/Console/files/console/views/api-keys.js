// The user's API keys. A key itself is in the reply that makes it, and nowhere else.
import { complain, every, get, request } from '../api.js'
import { choice, command, guarded, h, headline, rowHead, table } from '../parts.js'
import { day, moment } from '../words.js'

export function show(container, { me, signal }) {
  const made = h('div', { hidden: true })
  const name = h('input', { name: 'name', required: true, placeholder: 'gate-displays', autocomplete: 'off' })
  const may = choice({ name: 'may' }, { 'read and write': 'read write', 'read': 'read', 'write': 'write',
    ...me.isAdmin && { 'act as a backend': 'read write backend' } })
  const topics = h('input.m', { name: 'topics', placeholder: 'all, or flights/*', autocapitalize: 'off', spellcheck: 'false' })
  const days = choice({ name: 'days' }, { 'in 90 days': 90, 'in a year': 365, 'never': '' })

  const list = table('Your API keys', ['Name', 'Begins with', 'May', 'Last used', 'Expires', '_Revoke'], (key) => [
    rowHead(key.name), h('td.m', key.key_prefix),
    h('td.long', key.scopes.join(' and '), ' ', h('span.m', [...new Set([...key.read ?? [], ...key.write ?? []])].join(', '))),
    h('td', key.last_used_at ? moment(key.last_used_at) : 'never'), h('td', key.expires_at ? day(key.expires_at) : 'never'),
    h('td.r', guarded('Revoke', key.name, 'Programs that use it are refused at once.', () => revoke(key.id).catch(complain))),
  ], 'You have no API key yet.')
  const load = async () => list.show((await get('/apikeys')).api_keys)

  async function revoke(id) {
    await request('DELETE', `/apikeys/${id}`)
    if (made.dataset.id === id) made.hidden = true
    await load()
  }

  async function make() {
    const scopes = may.value.split(' '), named = topics.value.split(/[\s,]+/).filter(Boolean)
    const { id, key } = await request('POST', '/apikeys', {
      name: name.value, scopes, ...days.value && { expires_in_days: +days.value },
      ...named.length && Object.fromEntries(scopes.filter((scope) => scope !== 'backend').map((scope) => [scope, named])),
    })
    made.replaceChildren(h('div.note', { role: 'group', 'aria-label': 'Your new key. It is not shown again.' },
      h('p', h('b', 'Copy the key now.'), ' It is not shown again.'), command(key)))
    made.dataset.id = id
    made.hidden = false
    made.querySelector('button').focus()
    form.reset()
    await load()
  }
  const onsubmit = (event) => {
    event.preventDefault()
    make().catch(complain)
  }
  const form = h('form.fields', { onsubmit }, h('label', 'Name', name), h('label', 'May', may), h('label', 'Topics', topics),
    h('label', 'Expires', days), h('button.main', 'Create key'))

  container.append(headline('API keys', 'One for each program, so that one can be revoked alone.'), made, form, list)
  every(10_000, signal, load)
}
