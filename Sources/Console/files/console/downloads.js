// Saves a file. The browser remembers a download's address, so the login's token is never part of it.
import { get, request, send } from './api.js'
import { h } from './parts.js'
import { now } from './words.js'

const fetchedBytesMax = 16 << 20
const blobLifeMs = 60_000
const keyName = 'Console download'
// A user may have 100 API keys. A download ends when its key is deleted.
const keysMax = 10

async function fetched(url) {
  const reply = await send('GET', url, { signal: null })
  // With its own type, an uploaded page could run in the console's origin.
  const blob = new Blob([await reply.blob()], { type: 'application/octet-stream' })
  const address = URL.createObjectURL(blob)
  setTimeout(() => URL.revokeObjectURL(address), blobLifeMs)
  return address
}

// The browser saves a large file by itself, with a key that can read only this file.
async function withKey(url, path) {
  const earlier = (await get('/apikeys')).api_keys.filter((key) => key.name === keyName && key.expires_at).reverse()
  const needless = earlier.filter((key, index) => index >= keysMax - 1 || new Date(key.expires_at) < now())
  await Promise.allSettled(needless.map(({ id }) => request('DELETE', `/apikeys/${id}`)))
  const { key } = await request('POST', '/apikeys', { name: keyName, scopes: ['read'], read: [`files/${path}`], expires_in_days: 1 })
  return `${url}?access_token=${key}`
}

export async function download({ name, size }, path, url) {
  // A topic that ends in a star would open other files, too.
  const isFetched = size <= fetchedBytesMax || name.endsWith('*')
  const href = await (isFetched ? fetched(url) : withKey(url, path))
  h('a', { href, download: name }).click()
}
