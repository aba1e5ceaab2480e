// As much of fast-check as the suite of Durable Streams uses: random values, without shrinking.
import { inspect } from "node:util"

const between = (min, max) => min + Math.floor(Math.random() * (max - min + 1))
const pick = (choices) => choices[between(0, choices.length - 1)]

const arbitrary = (make) => ({
  make,
  map: (change) => arbitrary(() => change(make())),
  filter: (holds) => arbitrary(() => {
    for (;;) {
      const value = make()
      if (holds(value)) return value
    }
  }),
})

export const constant = (value) => arbitrary(() => value)
export const integer = ({ min, max }) => arbitrary(() => between(min, max))
export const oneof = (...choices) => arbitrary(() => pick(choices).make())
export const tuple = (...parts) => arbitrary(() => parts.map((part) => part.make()))
export const array = (item, { minLength = 0, maxLength = 10 } = {}) =>
  arbitrary(() => Array.from({ length: between(minLength, maxLength) }, item.make))
export const uint8Array = (lengths) => array(integer({ min: 0, max: 255 }), lengths).map((bytes) => Uint8Array.from(bytes))
export const string = () => array(integer({ min: 0x20, max: 0x7e })).map((codes) => String.fromCharCode(...codes))
export const stringMatching = (pattern) => string().filter((text) => pattern.test(text))

export const asyncProperty = (...parts) => ({ holds: parts.pop(), values: tuple(...parts) })

export async function assert({ holds, values }, { numRuns = 100, interruptAfterTimeLimit = Infinity } = {}) {
  const end = Date.now() + interruptAfterTimeLimit
  for (let run = 0; run < numRuns && Date.now() < end; run++) {
    const example = values.make()
    try {
      if ((await holds(...example)) === false) throw new Error("false")
    } catch (error) {
      throw new Error(`${error.message}, with ${inspect(example)}`)
    }
  }
}
