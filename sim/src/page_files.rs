//! A model of a master's directory with Raft snapshots in pages, which can lose power at each step.

use common::checksum::crc32c;
use master_core::{CommitStep, Metadata, Page, PageList, PageLocation, SavedPages};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The content of the file of one Raft snapshot.
struct SnapshotFile {
    unpaged: Vec<Vec<u8>>,
    new_pages: Vec<u8>,
    list: PageList,
}

/// The names in the directory.
#[derive(Clone, Default)]
struct Directory {
    current: Option<Rc<SnapshotFile>>,
    earlier: BTreeMap<u32, Rc<SnapshotFile>>,
}

impl Directory {
    fn file(&self, number: u32) -> Option<&SnapshotFile> {
        let own = self.current.as_ref().filter(|current| current.list.file == number);
        own.or(self.earlier.get(&number)).map(|file| &**file)
    }

    fn read(&self, at: &PageLocation) -> Option<Vec<u8>> {
        let bytes = self.file(at.file)?.new_pages.get(at.offset as usize..)?.get(..at.len as usize)?;
        (crc32c(bytes) == at.crc).then(|| bytes.to_vec())
    }

    /// Fails if a master could not start from this directory because a page is missing.
    fn check_complete(&self) -> Result<(), String> {
        let mut pages = self.current.iter().flat_map(|current| &current.list.pages);
        pages.find(|at| self.read(at).is_none()).map_or(Ok(()), |at| Err(format!("{at:?} is missing")))
    }
}

/// The Raft snapshots of one master.
#[derive(Default)]
pub struct PageFiles {
    directory: Directory,
    saved: SavedPages,
}

impl PageFiles {
    /// Writes a Raft snapshot as a master does. Returns how many of its pages it has written, and how many it
    /// has. Fails if a saved page differs from memory, or if a power loss could leave an incomplete snapshot.
    pub fn write(&mut self, state: &Metadata) -> Result<(usize, usize), String> {
        if let Some(at) = self.saved.find_damage(state, |at| self.directory.read(at)) {
            return Err(format!("{at:?} differs from memory"));
        }
        let file_bytes = |number| self.directory.file(number).map_or(0, |file| file.new_pages.len() as u64);
        let keep = self.saved.files_to_keep(state, file_bytes);
        let mut new_pages = vec![];
        let Ok::<_, !>((list, saved)) = self.saved.save(state, &keep, |page| {
            new_pages.extend_from_slice(page);
            Ok((new_pages.len() - page.len()) as u64)
        });
        let counts = (list.pages.iter().filter(|at| at.file == list.file).count(), list.pages.len());
        let unpaged = collect(|emit| state.encode_unpaged(emit));
        let present: BTreeSet<u32> = self.directory.earlier.keys().copied().collect();
        self.commit(
            Rc::new(SnapshotFile { unpaged, new_pages, list }),
            self.saved.commit_steps(&present, &keep),
        )?;
        self.saved = saved;
        Ok(counts)
    }

    /// Carries out the steps, and checks what a power loss could leave: any one of the steps since the last
    /// flush, or all of them.
    fn commit(&mut self, new: Rc<SnapshotFile>, steps: Vec<CommitStep>) -> Result<(), String> {
        let former = self.directory.current.clone();
        let apply = |directory: &mut Directory, step| match step {
            CommitStep::KeepCurrentAs(number) => {
                directory.earlier.extend(former.clone().map(|file| (number, file)))
            }
            CommitStep::ReplaceCurrent => directory.current = Some(new.clone()),
            CommitStep::Delete(number) => drop(directory.earlier.remove(&number)),
            CommitStep::SyncDirectory => {}
        };
        let mut durable = self.directory.clone();
        for step in steps {
            apply(&mut self.directory, step);
            if step == CommitStep::SyncDirectory {
                durable = self.directory.clone();
                continue;
            }
            let mut overtaking = durable.clone();
            apply(&mut overtaking, step);
            let complete = overtaking.check_complete().and(self.directory.check_complete());
            complete.map_err(|why| format!("after a power loss at {step:?}, {why}"))?;
        }
        Ok(())
    }

    /// Loads the last Raft snapshot as a master does at its start. Later ones continue from the result.
    pub fn restart(&mut self) -> Result<Metadata, String> {
        let (state, saved) = self.load()?;
        self.saved = saved;
        Ok(state)
    }

    fn load(&self) -> Result<(Metadata, SavedPages), String> {
        let current = self.directory.current.as_ref().ok_or("there is no Raft snapshot")?;
        let decode = |at| Page::decode(&self.directory.read(at)?).ok();
        let pages: Option<Vec<Page>> = current.list.pages.iter().map(decode).collect();
        let pages = pages.ok_or("a page cannot be read")?;
        let saved = SavedPages::loaded(&current.list, &pages);
        let state = Metadata::load(pages.into_iter(), current.unpaged.iter());
        Ok((state.map_err(|code| format!("the state cannot be loaded: {code}"))?, saved))
    }

    /// Fails unless a master would start from the last Raft snapshot with this state.
    pub fn check_contains(&self, state: &Metadata) -> Result<(), String> {
        let (loaded, _) = self.load()?;
        let is_same = collect(|emit| loaded.encode(emit)) == collect(|emit| state.encode(emit));
        if is_same { Ok(()) } else { Err("a master would start with another state".into()) }
    }
}

type Emit<'a> = &'a mut dyn FnMut(Vec<u8>) -> Result<(), !>;

/// The parts that `encode` emits.
fn collect(encode: impl FnOnce(Emit) -> Result<(), !>) -> Vec<Vec<u8>> {
    let mut parts = vec![];
    let Ok(()) = encode(&mut |part| {
        parts.push(part);
        Ok(())
    });
    parts
}
