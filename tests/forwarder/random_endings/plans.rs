//! What the client, the server and the forwarder of a connection do, chosen by a seed.
use lab::ms;
use std::time::Duration;

/// So much fits into the socket of a forwarder that doesn't run.
const FITS_UNACCEPTED_SOCKET: usize = 20_000;

/// What a peer does when it has sent its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Reads to the end, and then closes.
    Wait,
    /// Sends a FIN, and reads to the end.
    Fin,
    Close,
    CloseAfterAck,
    Reset,
    ResetAfterAck,
    FinAndReset,
    FinAndResetAfterAck,
}

impl Ending {
    const PATIENT: [Self; 2] = [Self::Wait, Self::Fin];
    const ALL: [Self; 8] = [
        Self::Wait,
        Self::Fin,
        Self::Close,
        Self::CloseAfterAck,
        Self::Reset,
        Self::ResetAfterAck,
        Self::FinAndReset,
        Self::FinAndResetAfterAck,
    ];

    pub fn reads_to_the_end(self) -> bool {
        Self::PATIENT.contains(&self)
    }

    pub fn sends_fin(self) -> bool {
        matches!(self, Self::Fin | Self::FinAndReset | Self::FinAndResetAfterAck)
    }

    pub fn waits_for_ack(self) -> bool {
        matches!(self, Self::CloseAfterAck | Self::ResetAfterAck | Self::FinAndResetAfterAck)
    }

    pub fn resets(self) -> bool {
        !self.reads_to_the_end() && !matches!(self, Self::Close | Self::CloseAfterAck)
    }
}

/// What one peer does. A delay comes before the first step, and a pause after each.
#[derive(Debug)]
pub struct Plan {
    /// The number of bytes to send.
    pub len: usize,
    /// Where they begin in the [`Pattern`].
    pub offset: usize,
    pub write_len: usize,
    pub write_delay: Duration,
    pub write_pause: Duration,
    pub read_delay: Duration,
    pub read_pause: Duration,
    pub receive_buffer: usize,
    pub ending: Ending,
    /// Before a close or a reset.
    pub ending_delay: Duration,
}

pub fn pick<T: Copy>(rng: &mut fastrand::Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

impl Plan {
    fn new(rng: &mut fastrand::Rng) -> Self {
        let len = match rng.u8(..7) {
            0 => 0,
            1 => rng.usize(1..=200),
            2 => rng.usize(1..=20_000),
            3 => pick(rng, &[16 << 10, 32 << 10, 64 << 10, 128 << 10]),
            4 | 5 => rng.usize(1..=300_000),
            _ => rng.usize(1..=1_200_000),
        };

        Self {
            len,
            offset: rng.usize(..10_000),
            write_len: pick(rng, &[len, len, 64 << 10, len / 7, len / 30]).max(1),
            write_delay: ms(pick(rng, &[0, 0, 0, 10, 80, 260])),
            write_pause: ms(pick(rng, &[0, 0, 1, 6])),
            // The longest delay includes a sweep of the forwarder.
            read_delay: ms(pick(rng, &[0, 0, 20, 120, 300, 1100])),
            read_pause: ms(pick(rng, &[0, 0, 1, 4])),
            receive_buffer: pick(rng, &[200_000, 200_000, 8 << 10, 32 << 10]),
            ending: pick(rng, &Ending::ALL),
            ending_delay: ms(pick(rng, &[0, 0, 2, 16, 100])),
        }
    }
}

/// What happens to the forwarder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Nothing,
    /// It loses the VIP after this time.
    Move(Duration),
    /// It begins to stop after this time.
    Stop(Duration),
    /// It only runs when the client has sent its data and has reset.
    LateStart,
}

impl Event {
    fn new(rng: &mut fastrand::Rng) -> Self {
        let delay = ms(pick(rng, &[0, 5, 30, 100, 250, 600]));
        match rng.u8(..10) {
            0..3 => Self::Move(delay),
            3..5 => Self::Stop(delay),
            5 => Self::LateStart,
            _ => Self::Nothing,
        }
    }

    /// Returns true if the forwarder ends the connection by itself.
    pub fn cuts(self) -> bool {
        matches!(self, Self::Move(_) | Self::Stop(_))
    }
}

/// The plans of one connection.
#[derive(Debug)]
pub struct Plans {
    pub client: Plan,
    pub server: Plan,
    pub event: Event,
}

impl Plans {
    pub fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut client = Plan::new(&mut rng);
        let mut server = Plan::new(&mut rng);

        // Only a peer that reads to the end can tell whether data is lost.
        if rng.f32() < 0.7 {
            let reader = if rng.bool() { &mut client } else { &mut server };
            reader.ending = pick(&mut rng, &Ending::PATIENT);
        }
        if client.ending == Ending::Wait && server.ending == Ending::Wait {
            client.ending = Ending::Fin;
        }

        let event = Event::new(&mut rng);
        if event == Event::LateStart {
            client.len = client.len.clamp(1, FITS_UNACCEPTED_SOCKET);
            client.ending = pick(&mut rng, &[Ending::ResetAfterAck, Ending::FinAndResetAfterAck]);
            server.ending = pick(&mut rng, &Ending::PATIENT);
        }
        // The data of a cut dialogue may be lost, so many servers should only receive.
        if event.cuts() && rng.bool() {
            server.len = 0;
        }
        Self { client, server, event }
    }
}
