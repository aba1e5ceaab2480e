// As much of fastq as the client in the suite of Durable Streams uses: a queue that runs one task at a time.
export default {
  promise(work) {
    let last = Promise.resolve()
    let count = 0
    return {
      push(task) {
        count += 1
        const done = last.then(() => work(task)).finally(() => (count -= 1))
        last = done.catch(() => {})
        return done
      },
      idle: () => count === 0,
      length: () => count,
      drained: () => last,
    }
  },
}
