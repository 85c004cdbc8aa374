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
    let (outgoing, incoming) = (Queue::new()?, Queue::new()?);
    let (keeps_running, dropped) = oneshot::channel();
    let queue = AsyncFd::new(incoming.clone())?;
    let link = (outgoing.clone(), ThreadInbox { queue, _keeps_running: Some(keeps_running) });
    std::thread::Builder::new().name(name.into()).spawn(move || {
        let run = async {
            main(incoming, ThreadInbox { queue: AsyncFd::new(outgoing)?, _keeps_running: None });
            _ = reactor::relay(dropped).await;
            Ok(())
        };
        if let Err(e) = runtime::block_on(run).flatten() {
            log::error!("the thread for the API server has stopped: {e}");
        }
    })?;
    Ok(link)
}

impl<T> ThreadInbox<T> {
    /// Waits for at least one message.
    pub async fn receive(&self) -> Vec<T> {
        let take = |queue: &Queue<T>| match queue.take_all() {
            all if all.is_empty() => Err(ErrorKind::WouldBlock.into()),
            all => Ok(all),
        };
        self.queue.read_with(take).await.unwrap_or_default()
    }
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
                        inbox
                            .receive()
                            .await
                            .into_iter()
                            .for_each(|number: u32| outbox.push(number));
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
