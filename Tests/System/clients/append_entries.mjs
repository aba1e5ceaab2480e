// `appendEntries` of needletail.js against a real node with a small --max-value, through a `fetch` that fails on request.
import { deepStrictEqual as same, match, ok, rejects } from 'node:assert'
import { createClient } from '../../../clients/javascript/needletail.js'

const [base, token] = process.argv.slice(2)
const numbers = (length) => Array.from({ length }, (_, number) => number)
/** About 2 KB. A body may exceed --max-value by some room for the JSON around a value. */
const padded = (number) => ({ number, padding: 'é'.repeat(1000) })

/** A client with a table of its own. `trouble` gets each of a batch's responses, and returns the one that the client sees. */
class Scene {
  statuses = []
  trouble = (response) => response

  constructor(table) {
    this.table = table
    this.client = createClient(base, { token })
  }

  send(entries, options) {
    const troubledFetch = async (url, init) => {
      const response = await fetch(url, init)
      this.statuses.push(response.status)
      return response.ok ? this.trouble(response) : response
    }
    return this.client.appendEntries(`/${this.table}/append?keep=1000`, entries, { fetch: troubledFetch, ...options })
  }

  /** Oldest first. */
  async stored(key) {
    const page = await this.client.entries(`/${this.table}/entries/${key}`, { limit: 1000 })
    return page.entries.reverse()
  }

  /** Each log has exactly its entries, in their order, at the offsets of the result. */
  async check(entries, { offsets, errors }) {
    same(errors, {})
    const sent = entries.map((entry, position) => ({ ...entry, offset: offsets[position] }))
    const summary = ({ offset, value }) => [offset, value]
    for (const key of new Set(entries.map(({ key }) => key))) {
      same((await this.stored(key)).map(summary), sent.filter((entry) => entry.key === key).map(summary))
    }
  }
}

/** Every second entry is for one key, whose entries don't fit one request. */
const mixed = (count) => numbers(count).map((number) => ({ key: number % 2 ? 'busy' : number % 20, value: padded(number) }))

const tests = {
  async 'splits after a 413, also within one key, and keeps the order'(scene) {
    const entries = mixed(300)
    await scene.check(entries, await scene.send(entries))
    ok(scene.statuses.includes(413))
  },

  async 'stores equal entries of a split key, and none again when the call is repeated'(scene) {
    const entries = numbers(200).map(() => ({ key: 'k', value: padded(0) }))
    const first = await scene.send(entries, { idempotencyKey: 'mine' })
    ok(scene.statuses.includes(413))
    same(await scene.send(entries, { idempotencyKey: 'mine' }), first)
    await scene.check(entries, first)
  },

  async 'doubles nothing after lost replies and 503s'(scene) {
    const lose = () => { throw new TypeError('fetch failed') }
    const refuse = () => new Response('{"error":"No majority"}', { status: 503 })
    const doubtTheLast = async (response) => {
      const { offsets } = await response.json()
      const errors = { [offsets.length - 1]: { status: 503, error: 'No majority' } }
      return Response.json({ offsets: [...offsets.slice(0, -1), null], errors })
    }
    const troubles = [lose, refuse, doubtTheLast, (response) => response]
    let count = 0
    scene.trouble = (response) => troubles[count++ % troubles.length](response)
    const entries = mixed(120)
    await scene.check(entries, await scene.send(entries))
    ok(count >= 3 * troubles.length, `only ${count} requests`)
  },

  async 'names refused entries by their positions, and stores those after them'(scene) {
    await scene.client.put(`/${scene.table}/key/record`, 1)
    const values = [['a', 0], ['record', 1], ['a', 'x'.repeat(200_000)], ['b', 3], ['a', 4]]
    const { offsets, errors } = await scene.send(values.map(([key, value]) => ({ key, value })))
    same(Object.entries(errors).map(([position, { status }]) => [position, status]), [['1', 409], ['2', 413]])
    same(offsets.map((offset) => offset === null), [false, true, true, false, false])
    same((await scene.stored('a')).map(({ value }) => value), [0, 4])
  },

  async 'names a malformed entry by its position'(scene) {
    const entries = [{ key: 'a', value: 0 }, { key: 'b', value: 1, state: 'seen' }, { key: 'a', value: 2 }]
    await rejects(scene.send(entries), { status: 400, message: /^entries\[1\]/ })
  },

  async 'imports ids, states and times, with options as defaults'(scene) {
    const [first, second] = [new Date('2023-01-01T10:00:00.001Z'), new Date('2023-01-02T10:00:00.002Z')]
    const entries = [{ key: 7, value: 'a', id: 1, time: first }, { key: 7, value: 'b', state: 'archived', time: second }]
    const { offsets } = await scene.send(entries, { state: 'read' })
    same(await scene.stored(7), [
      { offset: offsets[0], id: '1', state: 'read', time: first, value: 'a' },
      { offset: offsets[1], state: 'archived', time: second, value: 'b' },
    ])
    match((await scene.send(entries)).errors[1].error, /^time must be later/)
  },
}

for (const [index, [name, test]] of Object.entries(tests).entries()) {
  try {
    await test(new Scene(`table${index}`))
    console.log(`ok appendEntries ${name}`)
  } catch (error) {
    console.log(`FAILED appendEntries ${name}\n${error.stack}`)
    process.exitCode = 1
  }
}
