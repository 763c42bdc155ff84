//! The process behind a hard disk: a FUSE file system of one file, which passes reads and writes on to an
//! image, and holds each answer back for as long as `Mechanics` says.

use super::mechanics::{Access, Mechanics};
use anyhow::{Context, bail};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, INodeNo, InitFlags, KernelConfig, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyWrite, Request, Session, WriteFlags,
};
use ops::net::run_tool;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// More than a loop device submits at once, so that requests wait in the model and not in the kernel.
const REQUESTS_MAX: u16 = 1024;
/// How long the kernel may cache the attributes, which never change.
const ATTRIBUTES_TIME: Duration = Duration::from_secs(3600);

/// Shows `image` as the new file `file`, with the speed of a hard disk, until the standard input ends.
///
/// Each line of the input is `hang`, `resume`, `fast`, `volume` or `count`, and gets the counters in JSON.
pub fn serve(image: &Path, file: &Path) -> anyhow::Result<()> {
    let opened = File::options().read(true).write(true).open(image);
    let image = opened.with_context(|| format!("open {}", image.display()))?;
    let bytes = image.metadata()?.len();
    let mechanics = Mutex::new(Mechanics::new());
    let drive = Arc::new(Drive { image, started: Instant::now(), mechanics, has_work: Condvar::new() });

    File::create_new(file).with_context(|| format!("make {}", file.display()))?;
    let session = Session::new(SlowFile { drive: drive.clone(), bytes }, file, &fuser::Config::default())
        .with_context(|| format!("mount {}; a hard disk needs root and /dev/fuse", file.display()))?;
    std::thread::spawn(move || session.run());
    let answering = drive.clone();
    std::thread::spawn(move || answering.answer_requests());

    let followed = drive.follow_commands();
    // If a loop device still has the file, its requests fail from the end of this process on.
    followed.and(run_tool("umount", &["--lazy", &file.to_string_lossy()]))
}

/// An answer that waits for the end of its request.
enum Answer {
    Read { reply: ReplyData, offset: u64, bytes: u32 },
    Write { reply: ReplyWrite, bytes: u32 },
    Flush(ReplyEmpty),
}

struct Drive {
    image: File,
    started: Instant,
    mechanics: Mutex<Mechanics<Answer>>,
    has_work: Condvar,
}

impl Drive {
    fn mechanics(&self) -> MutexGuard<'_, Mechanics<Answer>> {
        self.mechanics.lock().expect("never poisoned")
    }

    fn follow_commands(&self) -> anyhow::Result<()> {
        for line in io::stdin().lines() {
            match line?.as_str() {
                "hang" => self.mechanics().set_hung(self.started.elapsed(), true),
                "resume" => self.mechanics().set_hung(self.started.elapsed(), false),
                "fast" => self.mechanics().remove_delays(),
                "volume" => self.mechanics().become_volume(),
                "count" => {}
                other => {
                    bail!(
                        "a hard disk has no command {other:?}; there are: hang, resume, fast, volume, count"
                    )
                }
            }
            self.has_work.notify_one();
            let counters = self.mechanics().counters();
            writeln!(io::stdout(), "{}", serde_json::to_string(&counters)?)?;
        }
        Ok(())
    }

    fn submit(&self, access: Access, answer: Answer) {
        self.mechanics().submit(self.started.elapsed(), access, answer);
        self.has_work.notify_one();
    }

    fn wait_for_request(&self) -> (Answer, Duration) {
        let mut mechanics = self.mechanics();
        loop {
            if let Some(begun) = mechanics.begin_next() {
                return begun;
            }
            mechanics = self.has_work.wait(mechanics).expect("never poisoned");
        }
    }

    fn answer_requests(&self) {
        loop {
            let (answer, ends_at) = self.wait_for_request();
            let wait = || std::thread::sleep(ends_at.saturating_sub(self.started.elapsed()));
            match answer {
                Answer::Read { reply, offset, bytes } => {
                    let mut data = vec![0; bytes as usize];
                    let read = self.image.read_at(&mut data, offset);
                    wait();
                    match read {
                        Ok(length) => reply.data(&data[..length]),
                        Err(_) => reply.error(Errno::EIO),
                    }
                }
                Answer::Write { reply, bytes } => {
                    wait();
                    reply.written(bytes);
                }
                Answer::Flush(reply) => {
                    wait();
                    reply.ok();
                }
            }
        }
    }
}

struct SlowFile {
    drive: Arc<Drive>,
    bytes: u64,
}

impl Filesystem for SlowFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without these, the disk would see one request at a time.
        let has_queue = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_ok()
            && config.set_max_background(REQUESTS_MAX).is_ok();
        if has_queue {
            Ok(())
        } else {
            Err(io::Error::other("this kernel's FUSE has no asynchronous direct I/O"))
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.bytes,
            blocks: self.bytes / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&ATTRIBUTES_TIME, &attributes);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.drive
            .submit(Access::Read { offset, bytes: bytes.into() }, Answer::Read { reply, offset, bytes });
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let bytes = data.len() as u32;
        match self.drive.image.write_all_at(data, offset) {
            Ok(()) => self
                .drive
                .submit(Access::Write { offset, bytes: bytes.into() }, Answer::Write { reply, bytes }),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    /// The image is never synced, since that would add the times of the disk below it.
    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.drive.submit(Access::Flush, Answer::Flush(reply));
    }
}
