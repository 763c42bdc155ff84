//! The format of POSIX access control lists in extended attributes of Linux (acl(5)).

/// The version of the format: four bytes, little-endian like all numbers.
const VERSION: [u8; 4] = [2, 0, 0, 0];
/// Length of an entry: tag and permissions with two bytes each, and the id of a user or group.
const ENTRY_BYTES: usize = 8;

/// Tags of the entries that every list has.
const OWNER: u8 = 0x01;
const GROUP: u8 = 0x04;
const OTHERS: u8 = 0x20;
/// Tag of the mask entry, which limits all entries except `OWNER` and `OTHERS`. The group bits of the file
/// mode reflect the mask.
const MASK: u8 = 0x10;

/// A validated access control list, in the format of its extended attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<u8>);

impl Acl {
    /// Parses the value of an extended attribute.
    pub fn parse(value: &[u8]) -> Option<Acl> {
        let entries = value.strip_prefix(&VERSION)?;
        let acl = Acl(value.to_vec());
        let is_whole = entries.len().is_multiple_of(ENTRY_BYTES);
        let has = |tag| entries.chunks(ENTRY_BYTES).filter(|entry| entry[..2] == [tag, 0]).count() == 1;
        (is_whole && has(OWNER) && has(GROUP) && has(OTHERS) && (has(MASK) || !acl.names_others()))
            .then_some(acl)
    }

    /// The value of the extended attribute.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether this is an extended ACL: one with more entries than the permission bits can express.
    pub fn names_others(&self) -> bool {
        self.0.len() > VERSION.len() + 3 * ENTRY_BYTES
    }

    /// The entries for owner, group and others that map to permission bits, each with its shift in the mode.
    fn mode_entries(&mut self) -> impl Iterator<Item = (u16, &mut u8)> {
        let group = if self.names_others() { MASK } else { GROUP };
        self.0[VERSION.len()..].chunks_mut(ENTRY_BYTES).filter_map(move |entry| match entry[0] {
            OWNER => Some((6, &mut entry[2])),
            OTHERS => Some((0, &mut entry[2])),
            tag if tag == group => Some((3, &mut entry[2])),
            _ => None,
        })
    }

    /// The permission bits that correspond to this ACL.
    pub fn mode(&self) -> u16 {
        self.clone().mode_entries().map(|(shift, permissions)| u16::from(*permissions & 7) << shift).sum()
    }

    /// Changes the list as chmod(2) does.
    pub fn set_mode(&mut self, mode: u16) {
        self.mode_entries().for_each(|(shift, permissions)| *permissions = ((mode >> shift) & 7) as u8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: u8 = 0x02;

    fn acl(entries: &[(u8, u8)]) -> Vec<u8> {
        let entries = entries.iter().flat_map(|(tag, permissions)| [*tag, 0, *permissions, 0, 9, 0, 0, 0]);
        VERSION.into_iter().chain(entries).collect()
    }

    #[test]
    fn permission_bits_show_the_mask_and_change_it() {
        let mut list =
            Acl::parse(&acl(&[(OWNER, 7), (USER, 6), (GROUP, 4), (MASK, 6), (OTHERS, 1)])).unwrap();
        assert_eq!(list.mode(), 0o761);
        list.set_mode(0o4650);
        assert_eq!(list.0, acl(&[(OWNER, 6), (USER, 6), (GROUP, 4), (MASK, 5), (OTHERS, 0)]));
        let small = Acl::parse(&acl(&[(OWNER, 7), (GROUP, 4), (OTHERS, 1)])).unwrap();
        assert!(small.mode() == 0o741 && !small.names_others());
    }

    #[test]
    fn what_is_no_list_is_refused() {
        let all = [(OWNER, 7), (USER, 6), (GROUP, 4), (OTHERS, 1)];
        for bad in [vec![], VERSION.to_vec(), acl(&all), acl(&all[1..]), acl(&[all[0], all[2], all[2]])] {
            assert_eq!(Acl::parse(&bad), None, "{bad:?}");
        }
        assert_eq!(Acl::parse(&acl(&[all[0], all[2], all[3]])[..27]), None);
    }
}
