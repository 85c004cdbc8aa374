//! Wakes one task of the same thread.

use smol::channel::{self, Receiver, Sender};

/// Wakes one waiting task. Notifications that arrive before it waits again count as one.
pub struct Notify {
    sender: Sender<()>,
    receiver: Receiver<()>,
}

impl Default for Notify {
    fn default() -> Self {
        let (sender, receiver) = channel::bounded(1);
        Self { sender, receiver }
    }
}

impl Notify {
    /// Wakes the waiting task. If none waits, the next call of [`Notify::wait`] returns at once.
    pub fn notify(&self) {
        let _ = self.sender.try_send(()); // if the channel is full, a notification is pending
    }

    /// Waits for a notification, or takes the pending one.
    pub async fn wait(&self) {
        let _ = self.receiver.recv().await; // `self` keeps the channel open
    }
}
