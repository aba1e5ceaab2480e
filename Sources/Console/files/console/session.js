// Who uses the console: somebody who signed in, or the admin of a node in local mode.
import { post } from '/needletail.js'

const renewBeforeMs = 60_000
const stored = () => JSON.parse(localStorage.getItem('login'))
const claims = (token) => JSON.parse(atob(token.split('.')[1].replaceAll('-', '+').replaceAll('_', '/')))
const isFresh = (login) => Date.now() < login.renewAt

// The lifetime is counted on this machine's clock, which may differ from the node's.
function loginOf(token, more) {
  const { name, iat, exp } = claims(token)
  const lifeMs = (exp - iat) * 1000
  return { token, name, renewAt: Date.now() + Math.max(lifeMs / 2, lifeMs - renewBeforeMs), ...more }
}

function keep({ access_token, refresh_token, user }, email = user?.email) {
  const login = loginOf(access_token, { refresh_token, email })
  localStorage.setItem('login', JSON.stringify(login))
  return login
}

export const signIn = async (who, password) =>
  keep(await post('/login', { [who.includes('@') ? 'email' : 'username']: who, password }))

export const forget = () => localStorage.removeItem('login')

const nobodyIfRefused = (error) => {
  if (!(error.status < 500) || error.status === 429) throw error
}

// A refresh token works once, and a second use ends the login. So tabs take turns where the browser has locks.
async function renew() {
  const login = stored()
  if (!login || isFresh(login)) return login
  const reply = await post('/token/refresh', { refresh_token: login.refresh_token }).catch(nobodyIfRefused)
  return reply ? keep(reply, login.email) : forget()
}

// This token is never stored: the node gives it again for as long as it runs in local mode.
let local
async function localAdmin() {
  if (!/^(127\.[\d.]+|localhost|\[::1\])$/.test(location.hostname)) return
  if (local && isFresh(local)) return local
  const reply = await post('/auth/admin', {}).catch(nobodyIfRefused)
  return local = reply && loginOf(reply.token, { isLocal: true })
}

async function find() {
  const login = stored()
  if (!login) return localAdmin()
  if (isFresh(login)) return login
  return navigator.locks ? navigator.locks.request('login', renew) : renew()
}

// The login with a token that is good now, or nothing.
let finding
export const whoAmI = () => finding ??= find().finally(() => { finding = null })
