// Shows the pushes that `notify()` of needletail.js asked for. Copy it to the top folder of your site, and change it as you like.
// A value is a text, or { title, body, navigate }, or a declarative notification: { web_push: 8030, notification: { … } }.

self.addEventListener('push', (event) => {
  const text = event.data?.text() ?? ''
  let value
  try { value = JSON.parse(text) } catch {}
  if (typeof value !== 'object' || !value) value = { title: text }
  // A value that is too long for a push arrives as its event, without a title.
  const { title, body, icon, tag, navigate = '/' } = value.notification ?? value
  event.waitUntil(self.registration.showNotification(title || 'You have news', { body, icon, tag, data: navigate }))
})

self.addEventListener('notificationclick', (event) => {
  event.notification.close()
  event.waitUntil(self.clients.openWindow(event.notification.data))
})
