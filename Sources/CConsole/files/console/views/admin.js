// The rules of tables, and the accounts.
import { ask, complain, every, get } from '../api.js'
import { button, choice, command, guarded, h, headline, rowHead, say, section, table } from '../parts.js'
import { listTables } from '../pulse.js'
import { day, number } from '../words.js'

const rowsMax = 100
const rules = {
  read: ['May read', { 'everyone': 'public', 'who is signed in': 'authenticated', 'the owner': 'owner',
    'who is granted it': 'granted', 'the admin': 'admin' }],
  write: ['May write', { 'the owner': 'owner', 'who is signed in': 'authenticated', 'who is granted it': 'granted',
    'the admin': 'admin' }],
  consistency: ['When nodes are cut off', { 'goes on': 'eventual', 'needs a majority': 'strong' }],
}

export function show(place, { signal }) {
  place.append(headline('Admin'), tableRules(signal), people(signal), section('Backup',
    h('p', 'Everything in one file, while the node goes on. The key that signs tokens is not in it.'),
    command(`needletail backup ${location.origin} needletail.backup`)))
}

// A rule opens or closes a table at once, so a choice is saved by a button and not by an arrow key.
function tableRules(signal) {
  let tables = []
  const saved = h('p.dim', { role: 'status' })
  const search = h('input.m', { type: 'search', placeholder: 'Search the tables', 'aria-label': 'Search the tables', oninput: draw })
  const list = table('Rules of tables', ['Table', ...Object.values(rules).map(([label]) => label), '_Save'], (now) => {
    const choices = Object.entries(rules).map(([name, [label, options]]) => Object.assign(
      choice({ name, 'aria-label': `${now.name}: ${label}`, onchange: () => { save.disabled = !changed().length } }, options),
      { value: now[name] }))
    const changed = () => choices.filter(({ name, value }) => value !== now[name]).map(({ name, value }) => [name, value])
    const save = button('Save', () => ask('PUT', `/${now.name}`, Object.fromEntries(changed())).then(() => {
      say(saved, `The new rules of ${now.name} hold now, also for connections that are open.`)
      return load()
    }).catch(complain))
    Object.assign(save, { disabled: true, ariaLabel: `Save the rules of ${now.name}` })
    return [rowHead(h('span.m', now.name)), ...choices.map((select) => h('td', select)), h('td.r', save)]
  }, 'No tables. The first record makes one.')

  function draw() {
    search.hidden = tables.length <= rowsMax
    search.placeholder = `${rowsMax} of ${number(tables.length)} tables. Search to see others`
    list.show(tables.filter(({ name }) => name.includes(search.value)).slice(0, rowsMax)
      .map(({ name, read, write, consistency }) => ({ name, read, write, consistency })))
  }
  async function load() {
    const listed = await listTables()
    if (!listed) say(saved, 'This address does not have the admin’s API. The node serves it on its --operations listener.')
    list.hidden = !listed
    tables = listed ?? []
    draw()
  }
  search.hidden = true
  every(5000, signal, load)
  return section('Who may do what', search, list, saved)
}

function people(signal) {
  // The cursors of the pages up to the one that is shown.
  const cursors = ['']
  let next
  const change = (method, name, body) => ask(method, `/admin/users/${name}`, body).then(load).catch(complain)
  const list = table('Everybody with an account', ['Name', 'Since', 'May sign in', '_Change'], (user) => [
    rowHead(user.name), h('td', day(user.created_at)), h('td', user.is_active ? 'yes' : 'no'),
    h('td.r', h('div.row.right', Object.assign(
      button(user.is_active ? 'Disable' : 'Enable', () => change('PATCH', user.name, { is_active: !user.is_active })),
      { ariaLabel: `${user.is_active ? 'Disable' : 'Enable'} ${user.name}` }),
    guarded('Delete', user.name, 'Their records stay, and nobody gets the name again.', () => change('DELETE', user.name)))),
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
  return section('People', list, pages)
}
