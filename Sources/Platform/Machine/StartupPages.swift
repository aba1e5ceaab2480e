import CMachine

/// Code pages that are needed only once or rarely: for startup, the first login or a snapshot.
public enum StartupPages {
    /// Releases these pages. Start-up runs much code only once (options, log lines, name
    /// resolution), and a small machine has better uses for that memory. On each page fault the
    /// kernel also maps the fifteen nearby pages, so in time nearly all become resident.
    ///
    /// A page that is needed again is mapped again, which takes a few microseconds.
    public static func release() { machine_forget_startup_pages() }
}
