// A client of the channel `news` for test_pusher_sdks.py.
// It prints a line of JSON for each event and each change of state.
const [file, key, port] = process.argv.slice(2)
const library = require(file)
const Pusher = library.Pusher ?? library

function report(name, data) {
  console.log(JSON.stringify({ name, data, ms: performance.now() }))
}

const pusher = new Pusher(key, {
  cluster: 'any',
  wsHost: '127.0.0.1',
  wsPort: Number(port),
  wssPort: Number(port),
  forceTLS: false,
  enabledTransports: ['ws', 'wss'],
})
pusher.connection.bind('state_change', (states) => report(states.current))
pusher.connection.bind('connecting_in', () => report('closed'))
pusher.subscribe('news').bind_global(report)
