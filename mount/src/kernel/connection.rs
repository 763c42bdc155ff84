//! The FUSE connection, which outlives each worker. A fuser session must begin with the kernel's `INIT`
//! request. So each worker replays that request through a socket, then swaps in the real connection.

use crate::kernel::Version;
use fuser::{Config, Filesystem, InitFlags, KernelConfig, Session};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Flag in a request id: the kernel had already sent this request to an earlier worker.
const RESENT_FLAG: u64 = 1 << 63;
/// FUSE opcodes, and the code of the notification that makes the kernel resend unanswered requests.
const INIT_OPCODE: u32 = 26;
const NO_REPLY_OPCODES: [u32; 3] = [2, 36, 42];
const RELEASE_OPCODES: [u32; 2] = [18, 29];
const NOTIFY_RESEND: i32 = 7;
/// Lengths of the two headers and of the arguments of `INIT`, in bytes.
const REQUEST_HEADER_BYTES: usize = 40;
const REPLY_HEADER_BYTES: usize = 16;
const INIT_BYTES: usize = 64;
/// How long `refuse_all` waits for a further request, and how many it answers at most.
const NEXT_REQUEST_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
const REFUSED_REQUESTS_MAX: usize = 100_000;

/// The request's id without `RESENT_FLAG`, and whether that flag was set.
pub fn request_id(request: &fuser::Request) -> (u64, bool) {
    let id = request.request_id().0;
    (id & !RESENT_FLAG, id & RESENT_FLAG != 0)
}

/// The protocol version and features that the kernel offers in `INIT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitOffer {
    pub version: Version,
    pub features: u64,
}

/// The parts of the reply to `INIT` that later workers must match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitTerms {
    pub features: u64,
    pub write_bytes_max: u32,
}

impl InitOffer {
    pub fn of(config: &KernelConfig) -> InitOffer {
        let version = config.kernel_abi();
        let features = config.capabilities();
        // fuser hides `FUSE_INIT_EXT`, which signals more than 32 feature bits.
        let extended = if features.bits() >> 32 == 0 { InitFlags::empty() } else { InitFlags::FUSE_INIT_EXT };
        InitOffer {
            version: Version { major: version.0, minor: version.1 },
            features: (features | extended).bits(),
        }
    }

    /// Whether the kernel can send the requests of a worker that has ended to another one: since Linux 6.9.
    pub fn can_resend(&self) -> bool {
        self.features & InitFlags::FUSE_HAS_RESEND.bits() != 0
    }

    /// Whether the kernel can be made to look a name up again without invalidating its dentry: since Linux
    /// 6.5, and 6.1.111.
    pub fn can_expire_names(&self) -> bool {
        self.features & InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() != 0
    }

    /// Restricts the offer to the negotiated features, since a later worker's build may want more.
    pub fn limited_to(self, terms: InitTerms) -> InitOffer {
        let unasked = InitFlags::FUSE_INIT_EXT | InitFlags::FUSE_HAS_EXPIRE_ONLY | InitFlags::FUSE_HAS_RESEND;
        InitOffer { features: self.features & (terms.features | unasked.bits()), ..self }
    }

    fn encode_request(&self) -> Vec<u8> {
        let length = REQUEST_HEADER_BYTES + INIT_BYTES;
        let read_ahead = u32::MAX;
        let low = self.features as u32;
        let high = (self.features >> 32) as u32;
        let mut request: Vec<u8> =
            [length as u32, INIT_OPCODE].into_iter().flat_map(u32::to_ne_bytes).collect();
        request.resize(REQUEST_HEADER_BYTES, 0);
        request.extend(
            [self.version.major, self.version.minor, read_ahead, low, high]
                .into_iter()
                .flat_map(u32::to_ne_bytes),
        );
        request.resize(length, 0);
        request
    }
}

fn u32_at(message: &[u8], offset: usize) -> u32 {
    u32::from_ne_bytes(message[offset..][..4].try_into().expect("four bytes"))
}

/// Starts a session on a connection whose `INIT` is already answered. Also returns the terms with which
/// `file_system` accepts `offer`.
pub fn attach_session<F: Filesystem>(
    file_system: F,
    device: BorrowedFd,
    offer: InitOffer,
    config: Config,
) -> io::Result<(Session<F>, InitTerms)> {
    let (kernel, socket) =
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    rustix::io::write(&kernel, &offer.encode_request())?;
    let session = Session::from_fd(file_system, socket, config.acl, config)?;
    let mut answer = [0; REPLY_HEADER_BYTES + INIT_BYTES];
    rustix::io::read(&kernel, &mut answer)?;
    let field = |offset| u32_at(&answer, REPLY_HEADER_BYTES + offset);
    let terms =
        InitTerms { features: u64::from(field(12)) | u64::from(field(32)) << 32, write_bytes_max: field(20) };
    #[expect(unsafe_code, reason = "the session owns the descriptor, and has no means to replace it")]
    // SAFETY: both descriptors are open. The call replaces one in a single step, so its number is never free,
    // and the session still owns an open file. It has no threads yet.
    let done = unsafe { libc::dup3(device.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok((session, terms)) }
}

/// The keeper's end of the connection.
pub struct FuseDevice(pub OwnedFd);

impl FuseDevice {
    fn poll(&self, wanted: PollFlags, within: &Timespec) -> PollFlags {
        let mut polled = [PollFd::new(&self.0, wanted)];
        poll(&mut polled, Some(within)).map_or(PollFlags::empty(), |_| polled[0].revents())
    }

    /// Whether the file system was unmounted, and no program uses it any more.
    pub fn has_ended(&self) -> bool {
        self.poll(PollFlags::empty(), &Timespec::default()).contains(PollFlags::ERR)
    }

    fn write_header(&self, code: i32, request: &[u8]) -> io::Result<()> {
        let header = [&(REPLY_HEADER_BYTES as u32).to_ne_bytes(), &code.to_ne_bytes(), request].concat();
        Ok(rustix::io::write(&self.0, &header).map(drop)?)
    }

    /// Makes the kernel requeue all unanswered requests. No worker may take or answer any meanwhile.
    pub fn resend_requests(&self) -> io::Result<()> {
        self.write_header(NOTIFY_RESEND, &[0; 8])
    }

    /// Fails all unanswered requests with `EIO`. A killed worker may be unable to exit until then, and would
    /// keep the connection open.
    pub fn fail_requests(&self) -> io::Result<()> {
        let refused = self.resend_requests().and_then(|()| self.refuse_all(&[], &NEXT_REQUEST_TIMEOUT));
        refused.or_else(|error| if self.has_ended() { Ok(()) } else { Err(error) })
    }

    /// Fails queued requests with `EIO` while no worker serves. Requests that release a handle stay queued.
    pub fn refuse_waiting(&self) -> io::Result<()> {
        // Do not wait for further requests: a busy program could keep the keeper here for ever.
        let refused = self.refuse_all(&RELEASE_OPCODES, &Timespec::default());
        // Restore blocking mode, since workers share this open file description.
        rustix::io::ioctl_fionbio(&self.0, false)?;
        refused.and_then(|()| self.resend_requests())
    }

    fn refuse_all(&self, spared: &[u32], within: &Timespec) -> io::Result<()> {
        rustix::io::ioctl_fionbio(&self.0, true)?;
        let mut request = vec![0; 2 * crate::REQUEST_BYTES_MAX as usize];
        for _ in 0..REFUSED_REQUESTS_MAX {
            if self.poll(PollFlags::IN, within) != PollFlags::IN {
                break;
            }
            if rustix::io::read(&self.0, &mut request).is_ok()
                && !NO_REPLY_OPCODES.iter().chain(spared).any(|kind| *kind == u32_at(&request, 4))
            {
                // The write fails if the request's program was killed.
                let _ = self.write_header(-libc::EIO, &request[8..16]);
            }
        }
        Ok(())
    }
}
