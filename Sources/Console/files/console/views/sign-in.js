// The forms of /login and /signup.
import { post } from '/needletail.js'
import { one } from '/assets/page.js'
import { signIn } from '../session.js'

const form = one('form'), wrong = one('#wrong')
const { who, email, username, password } = form.elements
one('[data-node]').textContent = location.host

// The sentence goes beneath the field that it is about, and that field gets the focus.
function refuse({ status, message }) {
  const field = who ? password : [[/e-?mail/i, email], [/password/i, password], [/name/i, username]]
    .find(([pattern]) => (status === 400 || status === 409) && pattern.test(message))?.[1]
  wrong.textContent = !status ? `${location.host} does not answer.`
    : who && status === 401 ? 'The account or the password is wrong.'
    : status === 403 ? 'On this node only the admin creates accounts. Ask them for one.'
    : `${message[0].toUpperCase()}${message.slice(1).replace(/: log in with POST.*/, '')}.`
  wrong.hidden = false
  ;(field ?? password).parentNode.after(wrong)
  if (!field) return
  field.ariaInvalid = true
  field.setAttribute('aria-describedby', wrong.id)
  field.focus()
  field.select()
}

// Until this script runs, the browser would send the form by itself.
one('button').disabled = false

let isBusy = false
form.addEventListener('submit', async (event) => {
  event.preventDefault()
  if (isBusy) return
  isBusy = wrong.hidden = true
  for (const field of form.elements) {
    field.ariaInvalid = null
    field.removeAttribute('aria-describedby')
  }
  try {
    if (!who) await post('/signup', { email: email.value, username: username.value, password: password.value })
    await signIn((who ?? username).value.trim(), password.value)
    location.assign(`/dashboard${location.hash}`)
  } catch (error) {
    refuse(error)
  }
  isBusy = false
})
