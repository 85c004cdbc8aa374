//! Pipes for splice(2), which connections borrow while they have data in flight.

use kube_vip_sys::splice::Pipe;

/// A limited number of pipes. If the pool or the user's pipe quota is exhausted, connections copy
/// their data instead.
#[derive(Debug)]
pub(crate) struct PipePool {
    /// The pipe returned last is borrowed first.
    idle: Vec<Pipe>,
    borrowed: usize,
    limit: usize,
    /// Lowest number of idle pipes since the last [`PipePool::trim`].
    min_idle: usize,
    /// How often no pipe was available.
    pub refused: u64,
}

impl PipePool {
    /// Creates an empty pool that can grow to `limit` pipes. With 0, connections never splice.
    pub(crate) const fn new(limit: usize) -> Self {
        Self { idle: Vec::new(), borrowed: 0, limit, min_idle: 0, refused: 0 }
    }

    /// Returns an empty pipe, or None if the limit or the quota is reached.
    pub(crate) fn borrow_pipe(&mut self) -> Option<Pipe> {
        let mut pipe = self.idle.pop();
        if pipe.is_none() && self.borrowed < self.limit {
            pipe = Pipe::new().ok();
        }

        match pipe {
            Some(_) => self.borrowed += 1,
            None => self.refused += 1,
        }
        self.min_idle = self.min_idle.min(self.idle.len());
        pipe
    }

    /// Takes a pipe back. Closes it if it still has data, which belongs to an ended connection.
    pub(crate) fn return_pipe(&mut self, pipe: Pipe) {
        debug_assert!(self.borrowed > 0, "only a borrowed pipe comes back");
        self.borrowed -= 1;

        if pipe.len == 0 && self.count() < self.limit {
            self.idle.push(pipe);
        }
    }

    /// Lends no more pipes, because this system doesn't support splice(2) on sockets.
    pub(crate) fn disable(&mut self) {
        self.limit = 0;
        self.idle.clear();
    }

    /// Closes a pipe if at least one was idle all the time since the last call. Call it once a
    /// second.
    pub(crate) fn trim(&mut self) {
        if self.min_idle > 0 {
            self.idle.pop();
        }
        self.min_idle = self.idle.len();
    }

    pub(crate) fn count(&self) -> usize {
        self.idle.len() + self.borrowed
    }

    /// Returns true if there are no pipes, so that [`PipePool::trim`] has nothing to do.
    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_limited_and_reuses_and_closes_pipes() {
        let mut pipes = PipePool::new(2);
        let a = pipes.borrow_pipe().expect("first pipe");
        let mut b = pipes.borrow_pipe().expect("second pipe");
        assert!(pipes.borrow_pipe().is_none() && pipes.refused == 1);
        pipes.return_pipe(a);
        b.len = 1;
        pipes.return_pipe(b);
        assert_eq!(pipes.count(), 1, "the pipe with data is closed");
        pipes.trim(); // no pipe was idle all the time
        assert_eq!(pipes.count(), 1);
        pipes.trim();
        assert!(pipes.is_empty());
    }
}
