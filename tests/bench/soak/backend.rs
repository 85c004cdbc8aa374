//! Backends that can be killed and restarted, with a thread for each connection.

use super::protocol::{Broken, GREETING, HELLO, Pattern, Plan, SendOrder, read_end};
use lab::Host;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// Small, because each connection has a thread.
pub const STACK: usize = 256 << 10;
/// Time limit for each end of a connection to wait for the other.
pub const IO_TIMEOUT: Duration = Duration::from_secs(90);

/// A backend at one address, running or not.
pub struct Server {
    host: Host,
    number: u64,
    address: SocketAddr,
    pattern: Arc<Pattern>,
    /// The current run, if it is running.
    life: Mutex<Option<Arc<ServerRun>>>,
    lives: AtomicU64,
    /// When it was last killed.
    pub killed: Mutex<Option<Instant>>,
    /// Errors seen by backends, reported every minute.
    pub wrong: Mutex<Vec<String>>,
    /// Connections that broke while this backend was running, and when. An error if the client
    /// thinks that they were complete.
    pub cut: Mutex<Vec<(u64, Instant, String)>>,
}

#[derive(Default)]
struct ServerRun {
    number: u64,
    over: AtomicBool,
    open: Mutex<Vec<Weak<TcpStream>>>,
}

impl Server {
    /// Creates a backend that isn't running.
    pub fn new(host: Host, number: u64, port: u16, pattern: Arc<Pattern>) -> Arc<Server> {
        let address = SocketAddr::new(host.ip4().into(), port);
        let (life, killed, wrong, cut) = Default::default();
        Arc::new(Server {
            host,
            number,
            address,
            pattern,
            life,
            lives: AtomicU64::new(0),
            killed,
            wrong,
            cut,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns true if run `number` is over.
    pub fn died(&self, number: u64) -> bool {
        self.life.lock().expect("not poisoned").as_ref().is_none_or(|life| life.number != number)
    }

    /// Starts a new run.
    pub fn revive(self: &Arc<Self>) -> Result<(), String> {
        let listener = self
            .host
            .enter(|| TcpListener::bind(self.address))
            .map_err(|e| format!("{}: {e}", self.address))?;
        let number = self.lives.fetch_add(1, SeqCst) + 1;
        let life = Arc::new(ServerRun { number, ..ServerRun::default() });
        *self.life.lock().expect("not poisoned") = Some(life.clone());
        let server = self.clone();
        std::thread::spawn(move || server.accept(&listener, &life));
        Ok(())
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener, life: &Arc<ServerRun>) {
        for stream in listener.incoming() {
            if life.over.load(SeqCst) {
                return;
            }
            let Ok(stream) = stream else { continue };
            let stream = Arc::new(stream);
            let mut open = life.open.lock().expect("not poisoned");
            open.retain(|s| s.strong_count() > 0);
            open.push(Arc::downgrade(&stream));
            drop(open);
            let (server, life) = (self.clone(), life.clone());
            let thread = move || server.serve(&stream, &life);
            if let Err(e) = std::thread::Builder::new().stack_size(STACK).spawn(thread) {
                eprintln!("backend: no thread: {e}");
            }
        }
    }

    /// Ends the run as if the process had died: nothing listens any more, and open connections end.
    pub fn kill(&self) {
        let Some(life) = self.life.lock().expect("not poisoned").take() else { return };
        *self.killed.lock().expect("not poisoned") = Some(Instant::now());
        life.over.store(true, SeqCst);
        // wakes the listener's thread so that it exits
        let _ = self.host.enter(|| TcpStream::connect(self.address));
        for stream in life.open.lock().expect("not poisoned").drain(..).filter_map(|s| s.upgrade())
        {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn serve(&self, stream: &TcpStream, life: &ServerRun) {
        let mut number = None;
        match (self.talk(stream, life, &mut number), number) {
            (Ok(()), _) => {}
            (Err(Broken::Wrong(why)), _) => {
                self.wrong
                    .lock()
                    .expect("not poisoned")
                    .push(format!("backend {}: {why}", self.number));
            }
            (Err(Broken::Cut(why)), Some(number)) if !life.over.load(SeqCst) => {
                self.cut.lock().expect("not poisoned").push((number, Instant::now(), why));
            }
            (Err(Broken::Cut(_)), _) => {}
        }
    }

    fn talk(
        &self,
        mut stream: &TcpStream,
        life: &ServerRun,
        number: &mut Option<u64>,
    ) -> Result<(), Broken> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut hello = [0; HELLO];
        stream.read_exact(&mut hello)?;
        let plan =
            Plan::parse(&hello).ok_or_else(|| Broken::Wrong(format!("not a hello: {hello:?}")))?;
        *number = Some(plan.number);
        let mut greeting = [0; GREETING];
        greeting[..8].copy_from_slice(&self.number.to_be_bytes());
        greeting[8..].copy_from_slice(&life.number.to_be_bytes());
        stream.write_all(&greeting)?;
        let (up, down) = (plan.up, plan.down);
        let receive = || self.pattern.read(stream, &plan, true, 0, up);
        let send = || {
            self.pattern.write(stream, &plan, false, 0, down)?;
            stream.shutdown(Shutdown::Write).map_err(Broken::from)
        };
        match plan.way {
            SendOrder::HalfClose => {
                receive()?;
                whole_end(stream, life)?;
                send()
            }
            SendOrder::BackendFirst => {
                send()?;
                receive()?;
                whole_end(stream, life)
            }
            SendOrder::Both => std::thread::scope(|scope| {
                let sender =
                    std::thread::Builder::new().stack_size(STACK).spawn_scoped(scope, send)?;
                receive()?;
                whole_end(stream, life)?;
                sender.join().map_err(|_| Broken::Cut("a thread failed".to_owned()))?
            }),
            SendOrder::Talk => {
                for piece in 0..up {
                    self.pattern.read(stream, &plan, true, piece * down, (piece + 1) * down)?;
                    self.pattern.write(stream, &plan, false, piece * down, (piece + 1) * down)?;
                }
                whole_end(stream, life)
            }
        }
    }
}

/// Checks that the client's stream ends after all its bytes. An additional byte is an error unless
/// this backend was killed in between.
fn whole_end(stream: &TcpStream, life: &ServerRun) -> Result<(), Broken> {
    match read_end(stream) {
        Err(Broken::Wrong(_)) if life.over.load(SeqCst) => Err(Broken::Cut("killed".to_owned())),
        other => other,
    }
}
