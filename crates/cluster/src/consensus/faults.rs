//! Rules for the choice of voters that simulators can break on purpose, to verify that they detect it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterFault {
    /// The leader changes the members although most voters have found other nodes.
    LeaderDecidesAlone,
    /// A silent voter keeps its vote until its successor has one.
    SuccessorFirst,
    /// A silent voter is replaced at once, although it may only restart.
    ReplaceAtOnce,
    /// Fewer nodes vote if some are silent.
    ShrinkBySilence,
    /// A node gets a vote before it can make promises.
    VoteDuringQuietStart,
    /// A voter that has lost its disk keeps its vote, and so never gets the log again.
    VoteWithoutLog,
}

crate::faults::faults!(VoterFault);
