//! Known defects of the program, which the nemesis excuses. Whoever repairs one deletes it here, and
//! the compiler shows where it was excused. Two holders are never excused.

#[derive(Clone, Copy, Debug)]
pub enum Defect {
    /// Until the first `reload`, the nodes have no agreed file, so `reload --discard` can't undo an
    /// edit. Each run therefore begins with a `reload`.
    FirstFileIsNotAgreed,
    /// A `reload` that changes `timing` can interrupt addresses, or move them.
    NewTimingInterrupts,
    /// A keeper that was held up reads the last holder's old announcement only when it has the
    /// address itself. `status` then says that another machine uses the address, too.
    OldAnnouncementAlarms,
}

/// Marks a place where the nemesis asks less of the program than it should.
pub fn is_excused(_: Defect) -> bool {
    true
}
