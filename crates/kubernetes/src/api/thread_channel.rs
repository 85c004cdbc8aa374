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
struct SendPermit<T>(ReplySender<MessageBatch<T>>);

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

/// The ends of the channels to and from another thread.
pub type ThreadLink<Out, In> = (Rc<ThreadOutbox<Out>>, ThreadInbox<In>);

/// Starts a thread with its own reactor, on which `main` gets the other ends of the link and spawns
/// its tasks. The thread ends when this side's inbox is dropped.
///
/// # Errors
/// The thread can't be started.
pub fn start_thread<Out: Send + 'static, In: Send + 'static>(
    name: &str,
    main: impl FnOnce(Rc<ThreadOutbox<In>>, ThreadInbox<Out>) + Send + 'static,
) -> io::Result<ThreadLink<Out, In>> {
    let (permit, inbox) = reactor::reply_channel()?;
    let (give_permit, first_permit) = reactor::reply_channel()?;
    std::thread::Builder::new().name(name.into()).spawn(move || {
        let executor = Rc::new(LocalExecutor::new());
        let _entered = runtime::enter_env(runtime::real_env(executor.clone()));
        let run = async move {
            let Ok((own_permit, inbox)) = reactor::reply_channel() else { return };
            give_permit.send(SendPermit(own_permit));
            let outbox = ThreadOutbox::new(Some(SendPermit(permit)), None);
            main(outbox.clone(), ThreadInbox(inbox));
            outbox.run().await;
        };
        if let Err(e) = reactor::block_on(executor.run(run)) {
            log::error!("the thread for the API server has stopped: {e}");
        }
    })?;
    let outbox = ThreadOutbox::new(None, Some(first_permit));
    runtime::spawn(outbox.clone().run());
    Ok((outbox, ThreadInbox(inbox)))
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
    fn new(permit: Option<SendPermit<T>>, next: Option<ReplyReceiver<SendPermit<T>>>) -> Rc<Self> {
        let (queued, batch_sent) = Default::default();
        Rc::new(Self { queued, permit: permit.into(), next_permit: next.into(), batch_sent })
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
    async fn run(self: Rc<Self>) {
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
    fn all_messages_arrive_in_order_in_both_directions() {
        run(async {
            let echo = start_thread("echo", |outbox, mut inbox| {
                runtime::spawn(async move {
                    while let Some(numbers) = inbox.receive().await {
                        numbers.into_iter().for_each(|number: u32| outbox.push(number));
                    }
                });
            });
            let (outbox, mut inbox) = echo.expect("a thread");
            for number in 0..1000 {
                outbox.push(number);
                if number % 7 == 6 {
                    runtime::sleep(std::time::Duration::from_micros(50)).await;
                }
            }
            let mut all = Vec::new();
            while all.len() < 1000 {
                all.extend(inbox.receive().await.expect("the thread lives"));
            }
            assert!(all.into_iter().eq(0..1000));
        });
    }
}
