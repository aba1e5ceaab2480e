import Glibc

/// Access to the terminal: its modes, its width and its input.
struct Terminal {
    private var original = termios()

    /// nil if standard input is not a terminal.
    init?() {
        guard isatty(0) == 1, unsafe tcgetattr(0, &original) == 0 else { return nil }
    }

    static var isOutput: Bool { isatty(1) == 1 }

    /// Enters raw mode: keys arrive one by one without echo, including Ctrl-C. Typed-ahead input is
    /// kept.
    func enterRawMode() {
        var raw = original
        raw.c_lflag &= ~tcflag_t(ECHO | ICANON | IEXTEN | ISIG)
        raw.c_iflag &= ~tcflag_t(BRKINT | ICRNL | INPCK | ISTRIP | IXON)
        _ = unsafe tcsetattr(0, TCSADRAIN, &raw)
        // Bracketed paste: the terminal marks pasted text.
        FileIO.write(to: 1, Array("\u{1B}[?2004h".utf8))
    }

    func leaveRawMode() {
        FileIO.write(to: 1, Array("\u{1B}[?2004l".utf8))
        var before = original
        _ = unsafe tcsetattr(0, TCSADRAIN, &before)
    }

    /// Sets the mode for a running command: Ctrl-C sends a signal, and keys are not echoed.
    func enterCommandMode() {
        var waiting = original
        waiting.c_lflag &= ~tcflag_t(ECHO | ICANON)
        _ = unsafe tcsetattr(0, TCSADRAIN, &waiting)
    }

    /// Turns echo off, for a password.
    func disableEcho() {
        var secret = original
        secret.c_lflag &= ~tcflag_t(ECHO)
        _ = unsafe tcsetattr(0, TCSADRAIN, &secret)
    }

    func restoreMode() {
        var before = original
        _ = unsafe tcsetattr(0, TCSADRAIN, &before)
    }

    var columns: Int {
        var size = winsize()
        guard unsafe ioctl(1, UInt(TIOCGWINSZ), &size) == 0, size.ws_col > 0 else { return 80 }
        return Int(size.ws_col)
    }

    enum ReadResult { case bytes([UInt8]), nothing, ended }

    /// Reads typed bytes, waiting at most `limit` milliseconds (negative: no limit).
    func read(withinMs limit: Int32) -> ReadResult {
        var wanted = pollfd(fd: 0, events: Int16(POLLIN), revents: 0)
        let ready = unsafe poll(&wanted, 1, limit)
        guard ready > 0 else { return .nothing }
        var piece = [UInt8](repeating: 0, count: 4096)
        let count = unsafe Glibc.read(0, &piece, piece.count)
        if count < 0, errno == EINTR || errno == EAGAIN { return .nothing }
        return count > 0 ? .bytes(Array(piece[..<count])) : .ended
    }
}

/// Turns Ctrl-C during a command into bytes in a pipe, so that it can interrupt a wait.
enum Interrupt {
    private nonisolated(unsafe) static var ends: (read: Int32, write: Int32) = (-1, -1)

    /// The descriptor that can be read once there was an interrupt; -1 before `installHandler`.
    static var descriptor: Int32 { unsafe ends.read }

    static func installHandler() {
        var pair: [Int32] = [-1, -1]
        guard unsafe pipe(&pair) == 0 else { return }
        for end in pair {
            _ = fcntl(end, F_SETFD, FD_CLOEXEC)
            _ = fcntl(end, F_SETFL, O_NONBLOCK)
        }
        unsafe ends = (pair[0], pair[1])
        signal(SIGINT) { _ in
            var byte: UInt8 = 1
            let before = errno
            _ = unsafe write(Interrupt.ends.write, &byte, 1)
            errno = before
        }
    }

    static func clearPending() {
        guard descriptor >= 0 else { return }
        var piece = [UInt8](repeating: 0, count: 64)
        while unsafe read(descriptor, &piece, piece.count) > 0 {}
    }
}
