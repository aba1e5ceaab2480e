// An imitation of React Native, after its sources and documentation. No test here runs Hermes or a phone.
import { runInNewContext } from 'node:vm'

/** Its signal has no reason, no `throwIfAborted`, and no options for a listener. */
class BareAbortController {
  #listeners = new Set()
  signal = {
    aborted: false,
    addEventListener: (_, listener) => { this.#listeners.add(listener) },
    removeEventListener: (_, listener) => { this.#listeners.delete(listener) },
  }

  abort() {
    if (this.signal.aborted) return
    this.signal.aborted = true
    for (const listener of [...this.#listeners]) listener()
  }
}

/** Like the package whatwg-fetch, it avoids caches with a parameter. */
function send(url, { signal: bareSignal, cache, ...init }) {
  const controller = new AbortController()
  if (bareSignal?.aborted) controller.abort()
  bareSignal?.addEventListener('abort', () => controller.abort())
  const separator = url.includes('?') ? '&' : '?'
  const suffix = ['no-store', 'no-cache'].includes(cache) ? `${separator}_=1` : ''
  return fetch(url + suffix, { ...init, signal: controller.signal })
}

/** The global `fetch` returns when the whole response has come, and has no `body`. */
async function bufferingFetch(url, init) {
  const response = await send(url, init)
  if (response.headers?.get('Content-Type')?.includes('event-stream')) return new Promise(() => {})
  return Object.defineProperty(response, 'body', { value: undefined })
}

/** Like Expo's, it reports each failure as a plain Error. */
function streamingFetch(url, init) {
  return send(url, init).catch((error) => { throw new Error(`fetch failed: ${error.message}`) })
}

/**
 * Runs the text of needletail.js as a script, so `import.meta` is a syntax error, as in Hermes.
 * It has only the globals below: no URL, TextDecoder, TextEncoder, crypto, document or location.
 */
export function loadInReactNative(source) {
  const names = [...source.matchAll(/^export (?:async )?function (\w+)/gm)].map(([, name]) => name)
  const script = source.replace('export { remove as delete }', '').replace(/^export /gm, '')
  const globals = {
    AbortController: BareAbortController,
    fetch: bufferingFetch,
    navigator: { product: 'ReactNative' },
    atob, clearTimeout, console, Date, Math, queueMicrotask, setTimeout,
  }
  const client = runInNewContext(`'use strict'\n${script}\n;({ ${names}, delete: remove })`, globals)
  return { client, streamingFetch }
}
