//! Starts a thread, and passes messages to it and from it, in order.

use futures_channel::oneshot;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::reactor::{self, AsyncFd};
use kube_vip_sys::runtime;
use std::io::{self, ErrorKind};

/// The receiving end. It stays on the thread that has got it.
#[derive(Debug)]
pub struct ThreadInbox<T> {
    queue: AsyncFd<Queue<T>>,
    /// Dropping it ends the thread that [`start_thread`] has started.
    _keeps_running: Option<oneshot::Sender<()>>,
}

/// The ends of the channels to and from another thread.
pub type ThreadLink<Out, In> = (Queue<Out>, ThreadInbox<In>);

/// Starts a thread with its own reactor, on which `main` gets the other ends of the link and spawns
/// its tasks. The thread ends when this side's inbox is dropped.
///
/// # Errors
/// The thread can't be started.
pub fn start_thread<Out: Send + 'static, In: Send + 'static>(
    name: &str,
    main: impl FnOnce(Queue<In>, ThreadInbox<Out>) + Send + 'static,
) -> io::Result<ThreadLink<Out, In>> {
    let to_thread = Queue::new()?;
    let from_thread = Queue::new()?;
    // Nothing is ever sent on this channel. The returned inbox owns the sender, so dropping the
    // inbox completes `inbox_dropped`, which ends the thread.
    let (keeps_running, inbox_dropped) = oneshot::channel();

    let outbox = to_thread.clone();
    let inbox = ThreadInbox {
        queue: AsyncFd::new(from_thread.clone())?,
        _keeps_running: Some(keeps_running),
    };

    std::thread::Builder::new().name(name.into()).spawn(move || {
        let result = runtime::block_on(async {
            let thread_inbox =
                ThreadInbox { queue: AsyncFd::new(to_thread)?, _keeps_running: None };
            main(from_thread, thread_inbox);

            // Wait until the caller drops its inbox. The tasks that `main` has spawned run
            // meanwhile. The result only says that the sender is gone, and is ignored.
            _ = reactor::relay(inbox_dropped).await;
            Ok(())
        });
        if let Err(error) = result.flatten() {
            log::error!("the thread for the API server has stopped: {error}");
        }
    })?;
    Ok((outbox, inbox))
}

impl<T> ThreadInbox<T> {
    /// Waits for at least one message. Returns none only if the reactor fails.
    pub async fn receive(&self) -> Vec<T> {
        self.queue.read_with(take_messages).await.unwrap_or_default()
    }
}

/// Reads `queue` like a non-blocking socket, which is what the reactor expects.
fn take_messages<T>(queue: &Queue<T>) -> io::Result<Vec<T>> {
    let messages = queue.take_all();
    if messages.is_empty() {
        return Err(ErrorKind::WouldBlock.into());
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_messages_arrive_in_order_in_both_directions() {
        runtime::block_on(async {
            let echo = start_thread("echo", |outbox, inbox| {
                runtime::spawn(async move {
                    loop {
                        let numbers: Vec<u32> = inbox.receive().await;
                        for number in numbers {
                            outbox.push(number);
                        }
                    }
                });
            });
            let (outbox, inbox) = echo.expect("a thread");
            for number in 0..1000 {
                outbox.push(number);
                if number % 7 == 6 {
                    runtime::sleep(std::time::Duration::from_micros(50)).await;
                }
            }
            let mut all = Vec::new();
            while all.len() < 1000 {
                all.extend(inbox.receive().await);
            }
            assert!(all.into_iter().eq(0..1000));
        })
        .expect("a reactor");
    }
}
