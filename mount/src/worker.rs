//! The worker answers the kernel's requests. Its keeper starts it, and orders the takeover and hand-over of
//! the mount. This module may import all folders except `keeper`.

mod hand_over;
mod origin;

use crate::fuse::Dispatcher;
use crate::fuse::admission::Admission;
use crate::journal::Journal;
use crate::kernel::connection;
use crate::kernel::identity::MountIdentity;
use crate::link::{self, Link};
use crate::operations::Mount;
use crate::{CacheMode, Options};
use client::{Client, FileKind};
use common::wire::path::inode_path;
use fuser::Session;
use futures::future::LocalBoxFuture;
use origin::{MountParameters, session_config};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

/// When the mount is about to end, written data is sent this often.
const FLUSH_EVERY: Duration = Duration::from_secs(1);

pub struct Worker {
    link: Arc<Link>,
    journal: Arc<Journal>,
    /// The connection to the kernel, unless this is the first worker.
    device: Option<OwnedFd>,
}

/// A worker that is prepared, and waits for the keeper's command to serve.
struct PreparedWorker {
    client: Client,
    mount: Arc<Mount>,
    admission: Arc<Admission>,
    session: Session<Dispatcher>,
}

impl Worker {
    /// # Errors
    /// No keeper has started this process.
    pub fn attach() -> io::Result<Worker> {
        let link = Link::to_keeper()?;
        let no_keeper = || io::Error::other("only `cairn mount` itself starts workers");
        let mut files = link
            .receive()
            .filter(|message| message.code == link::BEGIN)
            .ok_or_else(no_keeper)?
            .fds
            .into_iter();
        let journal = Journal::new(files.next().ok_or_else(no_keeper)?.into());
        Ok(Worker { link: Arc::new(link), journal, device: files.next() })
    }

    /// The client configuration of the existing mount; `None` if this worker has to mount.
    ///
    /// # Errors
    /// This build cannot read the journal.
    pub fn current_config(&self) -> io::Result<Option<client::Config>> {
        self.mount_parameters()?.map(|origin| origin.config()).transpose()
    }

    /// Like `current_config`, but ignores the current credential file, which may have been replaced by one
    /// that does not work.
    ///
    /// # Errors
    /// This build cannot read the journal.
    pub fn saved_config(&self) -> io::Result<Option<client::Config>> {
        self.mount_parameters()?.map(|origin| origin.saved_config()).transpose()
    }

    fn mount_parameters(&self) -> io::Result<Option<MountParameters>> {
        let decode = |bytes: Vec<u8>| {
            MountParameters::decode(&bytes).ok_or_else(|| io::Error::other("the journal is damaged"))
        };
        self.device.as_ref().map(|_| decode(self.journal.read_parameters()?)).transpose()
    }

    /// Reports to the keeper the error with which this process exits.
    pub fn report_error(&self, error: &str) {
        // The keeper may have ended.
        let _ = self.link.send(link::FAILED, error, &[]);
    }

    /// Mounts at `point`, an absolute path without links, or takes the mount over. Calls `serving` just
    /// before the first request. Exits the process after a hand-over, and returns if the mount ends. The
    /// caller must not join the runtime's threads, since one may still block on `/dev/fuse`.
    pub fn serve<'a>(
        &'a self,
        client: Client,
        point: &'a Path,
        options: Options,
        serving: Box<dyn FnOnce() + 'a>,
    ) -> LocalBoxFuture<'a, io::Result<()>> {
        // Without generics, so that the mount is compiled in this crate and not in its caller.
        Box::pin(async move {
            let mut commands = self.spawn_command_reader()?;
            let ready = self.prepare(client, point, &options).await?;
            let refuses_resent = loop {
                match commands.recv().await.unwrap_or(link::STOP) {
                    link::STOP => return ready.mount.shut_down().await,
                    command @ (link::SERVE | link::SERVE_ONLY_NEW) => break command == link::SERVE_ONLY_NEW,
                    _ => {}
                }
            };
            let mut inherited = self.journal.take_over()?;
            ready.mount.resume(&self.journal, &mut inherited).await.map_err(io::Error::other)?;
            ready.admission.resume(&mut inherited, refuses_resent);
            serving();
            self.run(ready, options.cache, commands).await
        })
    }

    /// Starts a thread that forwards the codes of the keeper's messages to a channel.
    fn spawn_command_reader(&self) -> io::Result<UnboundedReceiver<u8>> {
        let (sender, commands) = unbounded_channel();
        let link = self.link.clone();
        let forward =
            move || while link.receive().is_some_and(|message| sender.send(message.code).is_ok()) {};
        std::thread::Builder::new().name("keeper".into()).spawn(forward)?;
        Ok(commands)
    }

    /// Performs the fallible setup while the old worker still serves, then sends `READY` to the keeper.
    async fn prepare(&self, client: Client, point: &Path, options: &Options) -> io::Result<PreparedWorker> {
        let known = self.mount_parameters()?;
        let path =
            known.as_ref().map_or_else(|| options.root.clone(), |origin| inode_path(origin.identity.root_id));
        let root = client.lookup(&path).await.map_err(io::Error::other)?;
        if root.kind != FileKind::Directory {
            return Err(io::Error::new(
                io::ErrorKind::NotADirectory,
                "what is to be mounted is no directory",
            ));
        }

        let mut origin = match known {
            Some(origin) => origin,
            // By now the client has found its credential file.
            None => {
                MountParameters::new(&client, MountIdentity::new(&client, root.file, &options.root), point)
                    .await?
            }
        };

        let mount = Mount::start(
            client.clone(),
            &self.journal,
            root,
            origin.has_acls,
            options,
            origin.mount_name.clone(),
        );
        let mount = Arc::new(mount.await?);
        let admission = Admission::new(self.journal.clone());
        let dispatcher = Dispatcher::new(mount.clone(), admission.clone(), origin.identity.clone(), options);

        let (session, new_mount) = match &self.device {
            Some(device) => {
                let offer = origin.offer.limited_to(origin.terms);
                let (session, terms) =
                    connection::attach_session(dispatcher, device.as_fd(), offer, session_config(options))?;
                if terms != origin.terms {
                    return Err(io::Error::other(
                        "this build uses other features of FUSE: unmount and mount again",
                    ));
                }
                (session, None)
            }
            None => {
                let new_mount = origin.mount(point, options)?;
                let (session, terms) = connection::attach_session(
                    dispatcher,
                    new_mount.as_fd(),
                    origin.offer,
                    session_config(options),
                )?;
                origin.terms = terms;
                self.journal.write_parameters(&origin.encode())?;
                (session, Some(new_mount))
            }
        };

        mount.view().connect_notifier(session.notifier(), &session, origin.offer)?;
        let device = new_mount.as_ref().filter(|_| origin.offer.can_resend()).map(AsFd::as_fd);
        self.link.send(link::READY, "", device.as_slice())?;
        // From now on only the keeper unmounts.
        std::mem::forget(new_mount);
        Ok(PreparedWorker { client, mount, admission, session })
    }

    async fn run(
        &self,
        ready: PreparedWorker,
        cache: CacheMode,
        mut commands: UnboundedReceiver<u8>,
    ) -> io::Result<()> {
        let PreparedWorker { client, mount, admission, session } = ready;
        let mut tasks = spawn_background_tasks(&mount, cache);
        let mut served = client::task::spawn_blocking(move || session.run());
        self.link.send(link::SERVING, "", &[]).unwrap_or_else(|error| self.exit(Err(error)));

        let is_unmounted = loop {
            let command = tokio::select! {
                served = &mut served => match served.map_err(io::Error::other).flatten() {
                    Ok(()) => break true,
                    failed => self.exit(failed),
                },
                command = commands.recv() => command.unwrap_or(link::STOP),
            };
            match command {
                link::STOP => break false,
                link::FLUSH_EAGERLY => {
                    _ = tasks.spawn(client::task::boxed(flush_periodically(client.clone())))
                }
                link::HAND_OVER => match hand_over::quiesce(&mount, &admission).await {
                    Ok(_closed) => {
                        mount.hand_over().await;
                        // The keeper may have ended.
                        let _ = self.link.send(link::HANDED_OVER, "", &[]);
                        self.exit(Ok(()));
                    }
                    Err(why) => self
                        .link
                        .send(link::HAND_OVER_REFUSED, &why, &[])
                        .unwrap_or_else(|error| self.exit(Err(error))),
                },
                _ => {}
            }
        };

        drop(tasks);
        if !is_unmounted {
            // Programs still run. Nothing that they write may follow the last flush, or the return of their locks.
            mount.locks().write_back_mappings().await;
            admission.end_changes().await;
        }
        mount.shut_down().await
    }

    /// Ends the process, and leaves the mount to the next worker. Nothing may be dropped: records would leave
    /// the journal, and waiting requests would be answered with errors.
    fn exit(&self, outcome: io::Result<()>) -> ! {
        if let Err(error) = &outcome {
            self.report_error(&error.to_string());
        }
        std::process::exit(outcome.is_err().into())
    }
}

/// The tasks end when the set is dropped.
fn spawn_background_tasks(mount: &Arc<Mount>, cache: CacheMode) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let own = mount.clone();
    tasks.spawn(client::task::boxed(async move { own.orphans().keep_orphans().await }));
    tasks.spawn(client::task::boxed(mount.clone().watch_open_snapshots()));

    let own = mount.clone();
    tasks.spawn(client::task::boxed(async move { own.saver().lower_marks_periodically().await }));

    if cache == CacheMode::Strict {
        let own = mount.clone();
        tasks.spawn(client::task::boxed(async move { own.refresher().revalidate_cached_files().await }));
    }
    tasks
}

async fn flush_periodically(client: Client) {
    loop {
        client.send_open_files();
        tokio::time::sleep(FLUSH_EVERY).await;
    }
}
