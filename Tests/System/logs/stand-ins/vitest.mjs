// As much of vitest as the suite of Durable Streams uses. A matcher that is not here throws, so no test passes by accident.
import assert from "node:assert"
import { inspect, isDeepStrictEqual } from "node:util"

// vitest allows 5 s. Some tests wait for the end of a long poll, which takes 20 s on a node.
const TIMEOUT_MS = 30_000
const tests = []
const groups = []

export function describe(name, body) {
  groups.push(name)
  body()
  groups.pop()
}
describe.runIf = (condition) => (condition ? describe : () => {})

const declare = (isConcurrent) => (name, body, timeoutMs = TIMEOUT_MS) =>
  tests.push({ name: [...groups, name].join(" > "), body, timeoutMs, isConcurrent })
export const test = Object.assign(declare(false), { concurrent: declare(true) })

const matchers = {
  toBe: Object.is,
  toEqual: isDeepStrictEqual,
  toBeDefined: (value) => value !== undefined,
  toBeUndefined: (value) => value === undefined,
  toBeNull: (value) => value === null,
  toBeTruthy: (value) => Boolean(value),
  toBeGreaterThan: (value, bound) => value > bound,
  toBeGreaterThanOrEqual: (value, bound) => value >= bound,
  toBeLessThan: (value, bound) => value < bound,
  toBeLessThanOrEqual: (value, bound) => value <= bound,
  toContain: (value, part) => value.includes(part),
  toMatch: (value, pattern) => pattern.test(value),
  toThrow(call) {
    try {
      call()
      return false
    } catch {
      return true
    }
  },
}

export function expect(value, note = "") {
  const all = (wanted) => Object.fromEntries(Object.entries(matchers).map(([name, holds]) => [name, (other) =>
    assert(holds(value, other) === wanted, `${inspect(value)} ${wanted ? "" : "not."}${name} ${inspect(other)} ${note}`)]))
  return { ...all(true), not: all(false), rejects: { toThrow: () => assert.rejects(value) } }
}

export const vi = {
  async waitFor(attempt, { timeout, interval }) {
    for (const end = Date.now() + timeout; ; await new Promise((go) => setTimeout(go, interval))) {
      try {
        return await attempt()
      } catch (error) {
        if (Date.now() > end) throw error
      }
    }
  },
}

/** Runs the tests whose names match, and returns how many have failed. */
export async function run(pattern) {
  const chosen = tests.filter(({ name }) => pattern.test(name))
  let failed = 0
  async function play({ name, body, timeoutMs }) {
    let timer
    try {
      await Promise.race([body(), new Promise((_, fail) => (timer = setTimeout(fail, timeoutMs, new Error("too slow"))))])
      console.log(`ok ${name}`)
    } catch (error) {
      failed += 1
      console.log(`FAIL ${name}\n     ${error.message.slice(0, 400)} ${error.cause ?? ""}`)
    }
    clearTimeout(timer)
  }
  for (const one of chosen.filter((one) => !one.isConcurrent)) await play(one)
  await Promise.all(chosen.filter((one) => one.isConcurrent).map(play))
  return failed
}
