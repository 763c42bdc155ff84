use super::*;
use crate::chunk::batch_buffer::BatchBuffer;
use rustix::fs::{Advice, fadvise, fstatfs};

/// A located range of `blocks` blocks with one block of sevens at `at`. Its segment is not open yet. The
/// other results must live as long as the range.
fn one_block(at: u32, blocks: u32) -> (LocatedRange, File, UnixStream) {
    let bytes = [7; BLOCK_BYTES];
    let crcs = common::checksum::slice_crcs(&bytes);
    let place =
        SegmentRange { offset: at * BLOCK, len: BLOCK, segment: 3, block: 0, skip: 0, run: BLOCK, crcs };

    let name = format!("cairn-segment-{}-{at}", std::process::id());
    let path = std::env::temp_dir().join(name);
    std::fs::write(&path, bytes).expect("there is room");
    let open = || File::open(&path).expect("it is there");
    let board = open();
    let segment = open();
    std::fs::remove_file(&path).expect("it is there");

    let (liveness_socket, server) = UnixStream::pair().expect("there are descriptors");
    let id = StoreId(1);
    let cluster = ClusterId(std::process::id().into());
    let (_stop_watcher, _) = oneshot::channel();
    let store = Arc::new(LocalStore {
        id,
        cluster,
        ticket: None,
        disk: LocalDisk::new(id),
        validity_table: board,
        known_lease_end: AtomicU64::new(0),
        liveness_socket,
        segments: SegmentFiles::default(),
        unbuffered_segments: SegmentFiles::default(),
        _stop_watcher,
    });

    let handle = ChunkHandle(1);
    let session = SessionId(1);
    let places = vec![place];
    (
        LocatedRange {
            store,
            handle,
            session,
            validity_token: 0,
            from: 0,
            len: blocks * BLOCK,
            segment_ranges: places,
        },
        segment,
        server,
    )
}

/// A store that hangs answers nobody. A thread with other requests to serve must not ask it for a file.
#[test]
fn only_a_thread_that_may_wait_asks_the_store_for_a_file() {
    let (window, segment, _server) = one_block(0, 1);
    let mut out = [0; BLOCK_BYTES];
    assert!(matches!(
        window.read(0, &mut out, Access::Buffered(Uncached::Leave)),
        Err(DirectReadError::WouldBlock)
    ));
    assert!(
        matches!(
            window.read(0, &mut out, Access::Buffered(Uncached::Wait)),
            Err(DirectReadError::Unreadable)
        ),
        "nobody listens"
    );
    window.store.segments.insert(3, Arc::new(segment));
    assert!(window.read(0, &mut out, Access::Buffered(Uncached::Wait)).is_ok() && out == [7; BLOCK_BYTES]);
}

#[test]
fn a_range_that_cannot_be_located_is_asked_for_ever_more_seldom() {
    let local = LocalStores::default();
    let pause = || {
        local.back_off(ChunkHandle(1), BLOCK);
        let LocateState::BackingOff(_, pause) = local.locate_states.lock().unwrap()[&(ChunkHandle(1), 0)]
        else {
            panic!()
        };
        pause.as_millis()
    };
    assert_eq!([(); 9].map(|()| pause()), [20, 40, 80, 160, 320, 640, 1280, 2000, 2000]);
}

#[test]
fn a_refusal_of_direct_reads_holds_for_all_chunks_of_the_store() {
    let (window, _segment, _server) = one_block(2, 3);
    window.store.liveness_socket.set_nonblocking(true).unwrap();
    let local = LocalStores::default();
    local.add_range(window);
    assert!(local.is_located(ChunkHandle(1), 0, 1));

    local.on_direct_reads_refused(StoreId(1));
    assert!(!local.is_located(ChunkHandle(1), 0, 1));
    assert!(local.are_all_remote(&[StoreId(1)]) && !local.are_all_remote(&[StoreId(2)]));
}

#[test]
fn no_read_begins_at_a_store_without_a_lease() {
    let (window, segment, _server) = one_block(4, 5);
    window.store.liveness_socket.set_nonblocking(true).unwrap();
    window.store.segments.insert(3, Arc::new(segment));
    let local = LocalStores::default();
    local.add_range(window);

    let mut out = [9; BLOCK_BYTES];
    assert_eq!(local.read(ChunkHandle(1), (4 * BLOCK).into(), &mut out, Uncached::Wait), LocalRead::Not);
    assert!(out == [9; BLOCK_BYTES], "the segment was read");
}

/// Buffers are reused. Their old content must not be returned as data of the file.
#[test]
fn holes_are_zeros_whatever_was_in_memory() {
    let (window, segment, _server) = one_block(1, 3);
    window.store.segments.insert(3, Arc::new(segment));
    let mut out = [9; 3 * BLOCK_BYTES];
    assert!(window.read(0, &mut out, Access::Buffered(Uncached::Wait)).is_ok());
    let expected = [[0; BLOCK_BYTES], [7; BLOCK_BYTES], [0; BLOCK_BYTES]].concat();
    assert!(out[..] == expected[..]);
}

/// Type of tmpfs, whose files are always in memory.
const TMPFS_MAGIC: u64 = 0x0102_1994;

#[test]
fn only_a_thread_that_may_wait_reads_what_is_not_in_memory() {
    let path = std::env::temp_dir().join(format!("cairn-uncached-{}", std::process::id()));
    let bytes: Vec<u8> = (0..BLOCK).map(|i| i as u8).collect();
    std::fs::write(&path, &bytes).expect("there is room");
    let file = File::open(&path).expect("it is there");
    std::fs::remove_file(&path).expect("it is there");

    let read = |uncached| {
        let mut out = vec![0; bytes.len()];
        read_file(&file, &mut out, 0, uncached).map(|()| out)
    };
    file.sync_all().expect("it can be written");
    if fstatfs(&file).expect("it is on some file system").f_type as u64 != TMPFS_MAGIC {
        // The system may ignore the advice while another thread of the kernel uses the page.
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            fadvise(&file, 0, None, Advice::DontNeed).expect("it may be forgotten");
            match read(Uncached::Leave) {
                Err(DirectReadError::WouldBlock) => break,
                Err(DirectReadError::Unreadable) => panic!("it can be read"),
                Ok(_) => assert!(Instant::now() < end, "it was read without waiting"),
            }
        }
    }

    assert!(read(Uncached::Wait).is_ok_and(|out| out == bytes));
    assert!(read(Uncached::Leave).is_ok_and(|out| out == bytes));
    let mut more = vec![0; bytes.len() + 1];
    assert!(matches!(read_file(&file, &mut more, 0, Uncached::Wait), Err(DirectReadError::Unreadable)));
}

#[test]
fn only_aligned_reads_bypass_the_page_cache_and_they_are_verified() {
    let (mut window, segment, _server) = one_block(3, 4);
    window.store.unbuffered_segments.insert(3, Arc::new(segment));
    let mut buffer = BatchBuffer::from_pool();
    let out: &mut [u8] = buffer.as_mut();
    assert!(window.read(3 * BLOCK, &mut out[..BLOCK_BYTES], Access::Unbuffered).is_ok());
    assert!(out[..BLOCK_BYTES] == [7; BLOCK_BYTES]);

    let shifted = window.read(3 * BLOCK, &mut out[1..=BLOCK_BYTES], Access::Unbuffered);
    assert!(shifted.is_err(), "it needs the other descriptor, which nobody serves");
    window.segment_ranges[0].crcs[0] ^= 1;
    assert!(window.read(3 * BLOCK, &mut out[..BLOCK_BYTES], Access::Unbuffered).is_err());
}
