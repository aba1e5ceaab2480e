// needletail.js against a node that restarts, drops and goes silent. Runs in node and in browsers:
// `test_own_clients.py` starts both, and does what `control` asks.

export async function run({ client, node, direct, control }) {
  // After a cut node's fetch may still take a dead connection, and it does not repeat a write as browsers do.
  const again = (request) => async (...args) => {
    try { return await request(...args) } catch (error) {
      if (error.status) throw error
      return request(...args)
    }
  }
  const { watch, follow, inbox, hold } = client
  const [get, put, patch, post, remove, append, publish] =
    ['get', 'put', 'patch', 'post', 'delete', 'append', 'publish'].map((name) => again(client[name]))
  const [appendMany, entries, deleteEntry, withdraw, mark] =
    ['appendMany', 'entries', 'deleteEntry', 'withdraw', 'mark'].map((name) => again(client[name]))
  const ask = async (what) => {
    const answer = await fetch(`${control}/${what}`, { method: 'POST' })
    if (!answer.ok) throw new Error(await answer.text())
    return answer.json()
  }
  const table = `t${Math.random().toString(36).slice(2, 8)}`
  // Tokens of this node end after three seconds, so the client often needs another.
  const token = async () => (await post(`${node}/auth/${table}`, { secret: 'a long secret' })).token
  const key = (name) => `${node}/${table}/key/${name}`

  const equal = (found, wanted) => {
    if (JSON.stringify(found) !== JSON.stringify(wanted)) {
      throw new Error(`${JSON.stringify(found)} instead of ${JSON.stringify(wanted)}`)
    }
  }
  const until = async (isSo, what = isSo) => {
    for (let tries = 0; tries < 600; tries++) {
      if (await isSo()) return
      await new Promise((resolve) => setTimeout(resolve, 25))
    }
    throw new Error(`never so: ${what}`)
  }
  const refusal = async (promise) => {
    try { await promise } catch (error) { return error }
    throw new Error('this was not refused')
  }

  /// What a watcher received, as `key=value`, with a `+` where it was there before.
  function subscriber(path, options) {
    const events = [], states = []
    const stop = watch(node + path, (change) => {
      const { event, key, value, initial } = change
      events.push(`${initial ? '+' : ''}${key}${value ? `=${JSON.stringify(value.value)}` : ` ${event}`}`)
    }, { onState: (state, error) => states.push(error ? `${state} ${error.status}` : state), ...options })
    return { events, states, stop, until: (text) => until(() => events.includes(text), `${text} in ${events}`) }
  }

  /// The same for a log: its values, and `closed` and `reset` among them.
  function follower(name, from) {
    const events = []
    const stop = follow(`${node}/${table}/subscribe/${name}`, ({ value, initial }) => events.push(`${initial ? '+' : ''}${value}`),
      { from, onState: (state) => /closed|reset/.test(state) && events.push(state) })
    return { events, stop, until: (text) => until(() => events.includes(text), `${text} in ${events}`) }
  }

  /// An inbox that shows its count, its values with `*` if unread, and `…` for older ones.
  function inboxOf(name, options) {
    let shown
    const opened = inbox(`${table}/${name}`, ({ entries, unread, more }) => {
      shown = `${unread} [${entries.map(({ value, state }) => value + (state === 'unread' ? '*' : ''))}]${more ? '…' : ''}`
    }, { base: node, token, ...options })
    return { ...opened, until: (text) => until(() => shown === text).catch(() => equal(shown, text)) }
  }

  const add = (name, value, query = '') => append(`${node}/${table}/append/${name}${query}`, value, { token })

  const tests = {
    async 'writes, reads, changes and deletes a record'() {
      equal((await put(key('a%2Fb'), { n: 1 }, { token })).version, 1)
      equal((await patch(key('a%2Fb'), { m: 2 }, { token: await token() })).value, { n: 1, m: 2 })
      equal((await get(key('a%2Fb'))).value, { n: 1, m: 2 })
      equal(await get(`${node}/${table}/keys`), ['a/b'])
      const late = await refusal(put(key('a%2Fb'), 3, { token, headers: { 'If-Match': '"1"' } }))
      equal([late.status, late.record.version], [412, 2])
      const nobody = await refusal(put(key('a%2Fb'), 3))
      equal([nobody.status, /token/.test(nobody.message)], [401, true])
      equal((await remove(key('a%2Fb'), { token })).message, 'Deleted locally')
      equal(await get(key('a%2Fb')), undefined)
    },

    async 'stores for a while, counts and deletes by prefix, and watches a key with slashes'() {
      equal(await post(`${node}/${table}/store?ttl=1h`, { 'p/1/a': 1, 'p/2': 2 }, { token }), { stored: 2 })
      equal(typeof (await get(key('p/1/a'))).expires_at, 'number')
      const one = subscriber(`/${table}/subscribe/p/1/a`)
      await one.until('+p/1/a=1')
      equal(await get(`${node}/${table}/count?prefix=p/`), { count: 2 })
      equal(await remove(`${node}/${table}/keys?prefix=p/`, { token }), { deleted: 2 })
      await one.until('p/1/a Deleted')
      one.stop()
    },

    async 'delivers the present state, then every change, until it is stopped'() {
      await put(key('s1'), 'one', { token })
      const all = subscriber(`/${table}/subscribe?prefix=s`)
      await all.until('+s1="one"')
      await put(key('s1'), 'two', { token })
      await put(key('s2'), { deep: [1, null] }, { token })
      await remove(key('s1'), { token })
      await all.until('s1 Deleted')
      equal(all.events, ['+s1="one"', 's1="two"', 's2={"deep":[1,null]}', 's1 Deleted'])
      all.stop()
      await put(key('s1'), 'three', { token })
      const next = subscriber(`/${table}/subscribe/s1`)
      await next.until('+s1="three"')
      equal(all.events.length, 4)
      next.stop()
    },

    async 'needs one connection for many watches, and delivers nothing twice'() {
      await put(key('m1'), 1, { token })
      await put(key('m2*'), 2, { token })
      const first = subscriber(`/${table}/subscribe/m1`)
      await first.until('+m1=1')
      const others = Array.from({ length: 20 }, (_, n) => subscriber(`/${table}/subscribe/k${n}`))
      const star = subscriber(`/subscribe?topic=${table}/m1&topic=${encodeURIComponent(`${table}/m2*`)}`)
      const exact = subscriber(`/${table}/subscribe/${encodeURIComponent('m2*')}`)
      await star.until('+m1=1')
      await exact.until('+m2*=2')
      await until(async () => (await get(`${node}/stats`)).active_sse_connections === 1, 'one connection')
      await put(key('m1'), 3, { token })
      await star.until('m1=3')
      equal(first.events, ['+m1=1', 'm1=3'])
      equal(exact.events, ['+m2*=2'])
      for (const { events } of others) equal(events, [])
      for (const one of [first, star, exact, ...others]) one.stop()
      await until(async () => (await get(`${node}/stats`)).active_sse_connections === 0, 'no connection')
    },

    async 'reaches the present state, and delivers only what changed, after drains, kills and cuts'() {
      for (const [name, value] of [['r1', 1], ['r2', 2], ['r3', 3]]) await put(key(name), value, { token })
      const all = subscriber(`/${table}/subscribe?prefix=r`)
      for (const first of ['+r1=1', '+r2=2', '+r3=3']) await all.until(first)
      let round = 10
      for (const trouble of ['drain', 'kill', 'cut']) {
        all.events.length = 0
        await ask(trouble)
        // The first change may come before the client is back, the second after.
        await put(key('r1'), ++round, { token })
        await remove(key('r3'), { token })
        await all.until(`r1=${round}`)
        await all.until('r3 Deleted')
        await put(key('r3'), round, { token })
        await all.until(`r3=${round}`)
        equal([...all.events].sort(), [`r1=${round}`, 'r3 Deleted', `r3=${round}`].sort())
      }
      equal(all.states.includes('away'), true)
      all.stop()
    },

    async 'notices a network that is gone without a word'() {
      await put(key('w'), 1, { token })
      const quiet = subscriber(`/${table}/subscribe/w`, { silence: 2 })
      await quiet.until('+w=1')
      await ask('silence')
      // What this program kept open to the node is silent, too.
      const login = await post(`${direct}/auth/${table}`, { secret: 'a long secret' })
      await put(`${direct}/${table}/key/w`, 2, login)
      await quiet.until('w=2')
      equal(quiet.events, ['+w=1', 'w=2'])
      quiet.stop()
    },

    async 'asks the function for the next token when one has ended'() {
      await ask(`close/${table}x`)
      let asked = 0
      const next = () => {
        asked++
        return token()
      }
      const closed = subscriber(`/${table}x/subscribe/k`, { token: next, silence: 2 })
      await until(() => asked > 1, 'a second token')
      await put(`${node}/${table}x/key/k`, 1, { token: next })
      await until(() => closed.events.length, 'a change')
      closed.stop()
    },

    async 'stops asking when the function has no token, and goes on with what is public'() {
      await ask(`close/${table}z`)
      let isSignedIn = true
      const options = { token: () => isSignedIn ? token() : null }
      const closed = subscriber(`/${table}z/subscribe/k`, options), open = subscriber(`/${table}/subscribe/public`, options)
      await until(() => closed.states.includes('live'), 'the connection')
      isSignedIn = false
      await until(() => closed.states.includes('refused 401'), 'the refusal')
      await put(key('public'), 1, { token })
      await until(() => open.events.length, 'the change')
      open.stop()
    },

    async 'one topic that may not be read does not end the others'() {
      await ask(`close/${table}y`)
      await put(key('o'), 1, { token })
      const open = subscriber(`/${table}/subscribe/o`)
      const closed = subscriber(`/${table}y/subscribe/k`)
      await until(() => closed.states.includes('refused 401'), 'the refusal')
      await open.until('+o=1')
      await put(key('o'), 2, { token })
      await open.until('o=2')
      equal(open.events, ['+o=1', 'o=2'])
      open.stop()
    },

    async 'follows a log from several places on one connection, and gets each entry once'() {
      for (const value of [1, 2, 3]) await add('log/a', value)
      const last = follower('log/a', -2)
      await last.until('+3')
      await add('log/a', 4)
      await last.until('4')
      const all = follower('log/a', 'start'), keys = subscriber(`/${table}/subscribe?prefix=log`)
      await all.until('+4')
      let next = 5
      for (const trouble of ['kill', 'cut']) {
        await ask(trouble)
        await add('log/a', next)
        await until(() => all.events.length === next && last.events.length === next - 1, 'the entry')
        next++
      }
      equal(last.events, ['+2', '+3', '4', '5', '6'])
      equal(all.events, ['+1', '+2', '+3', '+4', '5', '6'])
      await post(`${node}/${table}/log/log/a`, undefined, { token, headers: { 'Stream-Closed': 'true' } })
      await all.until('closed')
      await remove(key('log/a'), { token })
      await all.until('reset')
      for (const one of [last, all, keys]) one.stop()
    },

    async 'says so when entries were dropped before they were read'() {
      const { offset } = await add('short', 1)
      for (const value of [2, 3, 4]) await add('short', value, '?keep=2')
      const late = follower('short', offset), newest = follower('short', -1)
      await late.until('+4')
      await newest.until('+4')
      equal([late.events, newest.events], [['reset', '+3', '+4'], ['+4']])
      for (const one of [late, newest]) one.stop()
    },

    async 'appends to many logs once, and names the one that refuses'() {
      await put(key('many/record'), 1, { token })
      const send = () => appendMany(`${node}/${table}/append?keep=5`, ['many/a', 'many/é', 'many/a', 'many/record'], 'hi',
        { token, idempotencyKey: 'once' })
      const { offsets, errors } = await send()
      equal([Object.keys(offsets).sort(), errors['many/record'].status], [['many/a', 'many/é'], 409])
      equal((await send()).offsets['many/é'], offsets['many/é'])
      const page = await entries(`${node}/${table}/entries/many/é`)
      equal(page.entries.map(({ offset, state, value }) => [offset, state, value]), [[offsets['many/é'], 'unread', 'hi']])
      equal((await get(key('many/a'))).value.keep, 5)
    },

    async 'pages through a log, and deletes an entry'() {
      const url = `${node}/${table}/entries/pages`
      const valuesOf = (page) => [page.entries.map(({ value }) => value), page.more]
      equal(valuesOf(await entries(url)), [[], false])
      const offsets = []
      for (const value of [0, 1, 2, 3, 4]) offsets.push((await add('pages', value)).offset)
      equal(valuesOf(await entries(url, { limit: 2 })), [[4, 3], true])
      equal([await deleteEntry(url, offsets[3], { token }), await deleteEntry(url, offsets[3], { token })], [true, false])
      equal(valuesOf(await entries(url, { before: offsets[3] })), [[2, 1, 0], false])
    },

    async 'imports entries with their times, and marks them'() {
      const times = [1, 2, 3].map((day) => new Date(Date.UTC(2023, 0, day)))
      const old = times.map((time, value) => ({ key: 'old', value, time }))
      const { offsets } = await client.appendEntries(`${node}/${table}/append?keep=5`, old, { token })
      const options = { base: node, token }
      equal(await mark(table, 'old', [offsets[0]], 'archived', options), { unread: 2 })
      equal(await mark(table, 'old', { upTo: offsets[1] }, 'read', options), { unread: 1 })
      equal(await mark(table, 'none', offsets, 'read', options), { unread: 0 })
      const page = await entries(`${node}/${table}/entries/old`)
      equal(page.entries.map(({ state, time }) => [state, time]), [['unread', times[2]], ['read', times[1]], ['archived', times[0]]])
    },

    async 'counts simultaneous comments by the id and the version of a page'() {
      const read = (id) => entries(`${node}/${table}/entries/bundle`, { id })
      const comment = async () => {
        const { entries: [entry], version } = await read('comments')
        const options = { token, id: 'comments', ifVersion: version }
        await append(`${node}/${table}/append/bundle?keep=5`, (entry?.value ?? 0) + 1, options).catch((error) => {
          if (error.status !== 412) throw error
          return comment()
        })
      }
      await Promise.all(Array.from({ length: 10 }, comment))
      equal((await read('comments')).entries.map(({ value }) => value), [10])
      equal((await read('likes')).entries, [])
    },

    async 'keeps an inbox and its archive true, beside a follower of the same log'() {
      const name = 'bell/é 1', id = 'post 9+&é'
      const send = (value, options) => append(`${node}/${table}/append/${name}?keep=5`, value, { token, ...options })
      const bell = inboxOf(name, { limit: 2 }), archive = inboxOf(name, { states: ['archived'] })
      const log = follower(name, 'start')
      await bell.until('0 []')
      const { offset } = await send('a')
      await send('b', { id })
      await send('c')
      await bell.until('3 [c*,b*]…')
      await again(bell.markAllRead)()
      await send('d', { id, quiet: true })
      await bell.until('0 [d,c]…')
      await ask('kill')
      await appendMany(`${node}/${table}/append`, [name], 'e', { token, id })
      await bell.until('1 [e*,c]…')
      await bell.showOlder()
      await bell.until('1 [e*,c,a]')
      await again(bell.mark)(offset, 'archived')
      await archive.until('1 [a]')
      const page = await entries(`${node}/${table}/entries/${name}`, { state: ['unread', 'archived'] })
      equal(page.entries.map((entry) => [entry.id, entry.state]), [[id, 'unread'], [undefined, 'archived']])
      const options = { base: node, token }
      equal([await withdraw(table, name, id, options), await withdraw(table, name, id, options)], [true, false])
      await bell.until('0 [c]')
      await remove(key(name), { token })
      await archive.until('0 []')
      await send('f')
      await bell.until('1 [f*]')
      await log.until('f')
      for (const stop of [bell.close, archive.close, log.stop]) stop()
    },

    async 'says that a log without keep is no inbox'() {
      const errors = []
      const onState = (state, error) => state === 'refused' && errors.push(error)
      await inboxOf('later', { onState }).until('0 []')
      for (const name of ['later', 'endless']) await add(name, 1)
      inboxOf('endless', { onState })
      await until(() => errors.length === 2, 'the refusals')
      for (const { status, message } of errors) equal([status, /keep/.test(message)], [409, true])
    },

    async 'holds a key until it is stopped, and passes on messages that are not stored'() {
      const here = subscriber(`/${table}/subscribe/here`)
      const stop = hold(key('here'), { token, linger: '2s', whileHidden: true })
      await until(() => here.events.length, 'the held key')
      await publish(`${node}/${table}/publish/here`, 'typing', { token })
      await here.until('here="typing"')
      stop()
      await here.until('here Expired')
      equal(here.events.length, 3)
      here.stop()
    },

    async 'takes a path to the node that served it, or to its base'() {
      await put(key('own'), 1, { token })
      equal((await get(`/${table}/key/own`, globalThis.document ? {} : { base: node })).value, 1)
    },

    async 'refuses an address it can not watch'() {
      for (const path of ['/t/key/k', '/t/subscribers/k', '/t/subscribe?expires=5', '/client']) {
        equal((await refusal((async () => watch(node + path, () => {}))())).name, 'TypeError')
      }
    },
  }

  const only = new URL(import.meta.url).searchParams.get('only')
  for (const [name, test] of Object.entries(tests)) {
    if (only && !name.includes(only)) continue
    let error = ''
    const late = new Promise((_, reject) => setTimeout(() => reject(new Error('timed out')), 40_000))
    try {
      await Promise.race([test(), late])
    } catch (thrown) {
      error = String(thrown.stack || thrown)
    }
    late.catch(() => {})
    await fetch(`${control}/report`, { method: 'POST', body: JSON.stringify({ name, error }) })
  }
  await fetch(`${control}/done`, { method: 'POST' })
}
