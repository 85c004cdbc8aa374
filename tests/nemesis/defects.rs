//! Known defects of the program, which the nemesis excuses. Whoever repairs one deletes it here, and
//! the compiler shows where it was excused. Two holders are never excused.

#[derive(Clone, Copy, Debug)]
pub enum Defect {
    /// A keeper that was held up reads the last holder's old announcement only when it has the
    /// address itself. `status` then says that another machine uses the address, too.
    OldAnnouncementAlarms,
}

/// Marks a place where the nemesis asks less of the program than it should.
pub fn is_excused(_: Defect) -> bool {
    true
}
