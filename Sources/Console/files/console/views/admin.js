// The rules of tables, the accounts, and the users of the application.
import { complain, every, get, request } from '../api.js'
import { button, choice, command, guarded, h, headline, rowHead, section, setText, table } from '../parts.js'
import { listTables } from '../pulse.js'
import { day, number } from '../words.js'

const rowsMax = 100
const rules = {
  read: ['May read', { 'everyone': 'public', 'signed-in users': 'authenticated', 'the owner': 'owner',
    'granted tokens': 'granted', 'the admin': 'admin' }],
  write: ['May write', { 'the owner': 'owner', 'signed-in users': 'authenticated', 'granted tokens': 'granted',
    'the admin': 'admin' }],
  consistency: ['Consistency', { 'eventual': 'eventual', 'ordered': 'ordered', 'strong': 'strong' }],
}

export function show(container, { signal }) {
  container.append(headline('Admin'), tableRules(signal), people(signal), revocation(), section('Backup',
    h('p', 'Saves all data in one file while the node runs. The key that signs tokens is not included.'),
    command(`needletail backup ${location.origin} needletail.backup`)))
}

// A rule opens or closes a table at once, so a choice is saved by a button and not by an arrow key.
function tableRules(signal) {
  let tables = []
  const saved = h('p.dim', { role: 'status' })
  const retention = h('div', { hidden: true })
  const search = h('input.m', { type: 'search', placeholder: 'Search the tables', 'aria-label': 'Search the tables', oninput: draw })
  const list = table('Rules of tables', ['Table', ...Object.values(rules).map(([label]) => label), '_Actions'], (now) => {
    const choices = Object.entries(rules).map(([name, [label, options]]) => Object.assign(
      choice({ name, 'aria-label': `${now.name}: ${label}`, onchange: () => { save.disabled = !changed().length } }, options),
      { value: now[name] }))
    const changed = () => choices.filter(({ name, value }) => value !== now[name]).map(({ name, value }) => [name, value])
    const save = button('Save', () => request('PUT', `/${now.name}`, Object.fromEntries(changed())).then(() => {
      setText(saved, `The new rules of ${now.name} apply now, also to open connections.`)
      return load()
    }).catch(complain))
    Object.assign(save, { disabled: true, ariaLabel: `Save the rules of ${now.name}` })
    const open = button('Retention', () => openRetention(now.name, open).catch(complain))
    open.ariaLabel = `Retention of ${now.name}`
    return [rowHead(h('span.m', now.name)), ...choices.map((select) => h('td', select)), h('td', h('div.row.right', save, open))]
  }, 'No tables. Writing a record creates one.')

  async function openRetention(name, opener) {
    retention.replaceChildren(retentionForm(await get(`/${name}`), (message) => {
      retention.hidden = true
      setText(saved, message)
      opener.focus()
    }))
    retention.hidden = false
    retention.querySelector('input').focus()
  }

  function draw() {
    search.hidden = tables.length <= rowsMax
    search.placeholder = `${rowsMax} of ${number(tables.length)} tables. Search to see others`
    list.show(tables.filter(({ name }) => name.includes(search.value)).slice(0, rowsMax)
      .map(({ name, read, write, consistency }) => ({ name, read, write, consistency })))
  }
  async function load() {
    const listed = await listTables()
    if (!listed) setText(saved, 'This address does not have the admin’s API. The node serves it on its --operations listener.')
    list.hidden = !listed
    tables = listed ?? []
    draw()
  }
  search.hidden = true
  every(5000, signal, load)
  const note = h('p.dim', 'A table’s first log makes it ordered: in a cluster, its writes then need a majority. It never becomes eventual again.')
  return section('Table rules', search, list, note, retention, saved)
}

// It is not a <form>, because Enter must not delete entries. `done` gets a sentence about the outcome.
function retentionForm(current, done) {
  const field = (name, more) => h('input.m', { name, value: current[name] ?? '', placeholder: 'no limit', autocomplete: 'off', ...more })
  const keep = field('keep', { inputmode: 'numeric' })
  const keepFor = field('keep_for', { autocapitalize: 'off', spellcheck: 'false' })
  const wrong = h('p.wrong', { role: 'alert' })

  async function save() {
    const age = keepFor.value.trim() || '0'
    try {
      const stored = await request('PUT', `/${current.table}`, { keep: Number(keep.value), keep_for: age })
      done(describeRetention(stored))
    } catch (error) {
      setText(wrong, `${error.message}.`)
    }
  }
  const consequence = 'Entries beyond these limits are deleted for good, in every log of the table.'
  return h('div.frame.stack', h('h3', 'Retention of ', h('span.m', current.table)),
    h('p', 'These limits delete old entries from every log of the table, within ten minutes. ',
      'A log that the age limit has emptied is deleted too. Where a log has its own limit, the stricter one holds.'),
    h('div.fields', h('label', 'Maximum entries in each log', keep), h('label', 'Maximum age, such as 30d', keepFor)), wrong,
    h('div.row', guarded('Save', `the retention of ${current.table}`, consequence, save), button('Cancel', () => done(''))))
}

function describeRetention({ table, keep, keep_for }) {
  if (!keep && !keep_for) return `The table ${table} no longer limits its logs.`
  const entries = keep ? `up to ${number(keep)} ${keep === 1 ? 'entry' : 'entries'}` : 'its entries'
  return `Each log of ${table} now keeps ${entries}${keep_for ? ` for ${keep_for}` : ''}.`
}

function revocation() {
  const field = (name, more) => h('input.m', { name, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', ...more })
  const sub = field('sub', { required: true, placeholder: 'alice' })
  const sid = field('sid', { placeholder: 'all devices' }), iss = field('iss', { placeholder: 'none' })
  const done = h('p.dim', { role: 'status' })

  async function revoke() {
    const whose = sub.value + (sid.value && ` on ${sid.value}`)
    const fields = Object.fromEntries([...new FormData(form)].filter(([, value]) => value))
    const { known } = await request('POST', '/token/revoke', { ...fields, before: Math.floor(Date.now() / 1000) })
    setText(done, `The tokens of ${whose} are revoked.${known ? '' : ' But the node has not seen this user lately: check sub, without app:, and iss.'}`)
    if (known) form.reset()
  }
  const onsubmit = (event) => {
    event.preventDefault()
    revoke().catch(complain)
  }
  const form = h('form.fields', { onsubmit }, h('label', 'User (sub)', sub), h('label', 'Device (sid)', sid),
    h('label', 'Issuer (iss)', iss), h('button', 'Revoke tokens'))
  return section('Users of your application',
    h('p', 'Revoke the tokens that your application has signed until now. Their streams and pushes end. The user can sign in again.'), form, done)
}

function people(signal) {
  // The cursors of the pages up to the one that is shown.
  const cursors = ['']
  let next
  const change = (method, name, body) => request(method, `/admin/users/${name}`, body).then(load).catch(complain)
  const list = table('Everybody with an account', ['Name', 'Since', 'May sign in', '_Change'], (user) => [
    rowHead(user.name), h('td', day(user.created_at)), h('td', user.is_active ? 'yes' : 'no'),
    h('td.r', h('div.row.right', Object.assign(
      button(user.is_active ? 'Disable' : 'Enable', () => change('PATCH', user.name, { is_active: !user.is_active })),
      { ariaLabel: `${user.is_active ? 'Disable' : 'Enable'} ${user.name}` }),
    guarded('Delete', user.name, 'Their records stay, and the name cannot be reused.', () => change('DELETE', user.name)))),
  ], 'Nobody has an account yet.')
  const turn = (step) => () => {
    step()
    load().catch(complain)
  }
  const earlier = button('Previous page', turn(() => cursors.length > 1 && cursors.pop()))
  const later = button('Next page', turn(() => cursors.push(next)))
  const pages = h('div.row', { hidden: true }, earlier, later)

  async function load() {
    const { users, cursor } = await get(`/admin/users?limit=${rowsMax}${cursors.at(-1) && `&cursor=${cursors.at(-1)}`}`)
    list.show(users.filter((user) => !user.is_deleted))
    next = cursor
    earlier.disabled = cursors.length === 1
    later.disabled = !cursor
    pages.hidden = earlier.disabled && later.disabled
  }
  every(5000, signal, load)
  return section('Accounts', list, pages)
}
