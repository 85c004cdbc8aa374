//! Passes messages from one thread to another, in order.
//!
//! No thread ever waits for a lock of the other one: each end only leaves a batch and wakes the
//! other (`reactor::reply_channel`).

use kube_vip_sys::reactor::{self, ReplyReceiver, ReplySender};
use kube_vip_sys::runtime::{self, Notify};
use smol::LocalExecutor;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;

/// Messages since the last batch, and a channel for the permit to send the next one.
type MessageBatch<T> = (Vec<T>, ReplySender<SendPermit<T>>);

/// Allows another thread to send one batch. The receiver creates it.
#[derive(Debug)]
pub struct SendPermit<T>(ReplySender<MessageBatch<T>>);

/// The receiving end. It stays on the thread that created it.
#[derive(Debug)]
pub struct ThreadInbox<T>(ReplyReceiver<MessageBatch<T>>);

/// The sending end.
pub struct ThreadOutbox<T> {
    queued: RefCell<Vec<T>>,
    permit: RefCell<Option<SendPermit<T>>>,
    next_permit: RefCell<Option<ReplyReceiver<SendPermit<T>>>>,
    batch_sent: Notify,
}

/// Creates both ends of a channel.
///
/// # Errors
/// This thread's reactor can't be created.
pub fn open_channel<T>() -> io::Result<(SendPermit<T>, ThreadInbox<T>)> {
    let (sender, receiver) = reactor::reply_channel()?;
    Ok((SendPermit(sender), ThreadInbox(receiver)))
}

/// Starts a thread with its own reactor that runs `main`. Returns the inbox for its messages.
///
/// The thread ends when the inbox is dropped.
///
/// # Errors
/// The thread can't be started.
pub fn start_thread<T: Send + 'static, F: Future<Output = ()> + 'static>(
    name: &str,
    main: impl FnOnce(Rc<ThreadOutbox<T>>) -> F + Send + 'static,
) -> io::Result<ThreadInbox<T>> {
    let (permit, inbox) = open_channel()?;
    std::thread::Builder::new().name(name.into()).spawn(move || {
        let executor = Rc::new(LocalExecutor::new());
        let _entered = runtime::enter_env(runtime::real_env(executor.clone()));
        let out = Rc::new(ThreadOutbox::new(permit));
        let run = async move {
            main(out.clone()).await;
            out.run().await;
        };
        if let Err(e) = reactor::block_on(executor.run(run)) {
            log::error!("the thread for the API server has stopped: {e}");
        }
    })?;
    Ok(inbox)
}

impl<T> ThreadInbox<T> {
    /// Waits for messages. Returns `None` if the sender is gone.
    pub async fn receive(&mut self) -> Option<Vec<T>> {
        let (messages, next_permit) = (&mut self.0).await?;
        let (sender, receiver) = reactor::reply_channel().ok()?;
        next_permit.send(SendPermit(sender));
        self.0 = receiver;
        Some(messages)
    }
}

impl<T> ThreadOutbox<T> {
    /// Creates the sending end. It sends only while [`ThreadOutbox::run`] runs.
    pub fn new(permit: SendPermit<T>) -> Self {
        Self {
            queued: RefCell::default(),
            permit: RefCell::new(Some(permit)),
            next_permit: RefCell::default(),
            batch_sent: Notify::default(),
        }
    }

    /// Adds a message. Never waits.
    pub fn push(&self, message: T) {
        self.queued.borrow_mut().push(message);
        self.send_batch();
    }

    fn send_batch(&self) {
        if self.queued.borrow().is_empty() {
            return;
        }
        let Some(SendPermit(sender)) = self.permit.borrow_mut().take() else { return };
        if let Ok((next_sender, next_permit)) = reactor::reply_channel() {
            sender.send((self.queued.take(), next_sender));
            *self.next_permit.borrow_mut() = Some(next_permit);
            self.batch_sent.notify();
        }
    }

    /// Sends queued messages until the receiver is gone.
    pub async fn run(&self) {
        loop {
            let next = self.next_permit.borrow_mut().take();
            match next {
                None => self.batch_sent.wait().await,
                Some(next) => {
                    let Some(permit) = next.await else { return };
                    *self.permit.borrow_mut() = Some(permit);
                    self.send_batch();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs on a reactor of its own.
    fn run<F: Future + 'static>(future: F) -> F::Output {
        let executor = Rc::new(LocalExecutor::new());
        let _entered = runtime::enter_env(runtime::real_env(executor.clone()));
        reactor::block_on(executor.run(future)).expect("a reactor")
    }

    #[test]
    fn all_messages_arrive_in_order_until_the_sender_ends() {
        run(async {
            let (opening, mut inbox) = open_channel::<u32>().expect("open");
            let sender = std::thread::spawn(move || {
                run(async {
                    let outbox = Rc::new(ThreadOutbox::new(opening));
                    let running = outbox.clone();
                    runtime::spawn(async move { running.run().await });
                    for n in 0..1000 {
                        outbox.push(n);
                        if n % 7 == 0 {
                            runtime::sleep(std::time::Duration::from_micros(50)).await;
                        }
                    }
                    while !outbox.queued.borrow().is_empty() || outbox.permit.borrow().is_none() {
                        runtime::sleep(std::time::Duration::from_millis(1)).await;
                    }
                })
            });
            let mut all = Vec::new();
            while let Some(some) = inbox.receive().await {
                all.extend(some);
            }
            sender.join().expect("it ended well");
            assert!(all.into_iter().eq(0..1000));
        });
    }
}
