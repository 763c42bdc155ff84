//! Recovers the options `suid` and `dev` from mount(8)'s command line and from fstab(5). mount(8) treats them
//! as defaults and does not pass them to its helpers, but Cairn's defaults are `nosuid` and `nodev`.

use crate::mount::options::split;
use std::path::Path;

/// The options that mount(8) does not pass to its helpers.
const OMITTED_OPTIONS: [&str; 2] = ["suid", "dev"];

/// The options of mount(8) that take a value: the letter, if there is one, and the name.
const OPTIONS_WITH_VALUE: [(Option<char>, &str); 12] = [
    (Some('o'), "options"),
    (Some('T'), "fstab"),
    (Some('t'), "types"),
    (Some('O'), "test-opts"),
    (Some('N'), "namespace"),
    (Some('L'), "label"),
    (Some('U'), "uuid"),
    (None, "source"),
    (None, "target"),
    (None, "target-prefix"),
    (None, "options-mode"),
    (None, "options-source"),
];

/// The relevant parts of mount(8)'s command line.
#[derive(Debug, Default)]
struct MountCommandLine {
    options: Vec<String>,
    fstab: Option<String>,
    /// Number of operands (source, mount point). With both, mount(8) does not read fstab.
    operands: usize,
}

impl MountCommandLine {
    fn parse<'a>(mut words: impl Iterator<Item = &'a str>) -> MountCommandLine {
        let mut call = MountCommandLine::default();
        while let Some(word) = words.next() {
            call.operands += usize::from(!word.starts_with('-'));
            let Some((name, value)) = option_with_value(word) else { continue };
            let value = value.or_else(|| words.next()).unwrap_or_default();
            match name {
                "options" => call.options.push(value.into()),
                "fstab" => call.fstab = Some(value.into()),
                "source" | "target" => call.operands += 1,
                _ => {}
            }
        }
        call
    }
}

/// If `word` is an option that takes a value, returns its long name and any value attached to the word.
fn option_with_value(word: &str) -> Option<(&'static str, Option<&str>)> {
    if let Some(long) = word.strip_prefix("--") {
        let (long, value) = long.split_once('=').map_or((long, None), |(long, value)| (long, Some(value)));
        return OPTIONS_WITH_VALUE.iter().find(|(_, name)| *name == long).map(|(_, name)| (*name, value));
    }
    let letters = word.strip_prefix('-')?;
    letters.char_indices().find_map(|(at, letter)| {
        let (_, name) = OPTIONS_WITH_VALUE.iter().find(|(short, _)| *short == Some(letter))?;
        Some((*name, Some(&letters[at + 1..]).filter(|value| !value.is_empty())))
    })
}

/// The options of the first line of an fstab with this source and mount point.
fn fstab_options<'a>(fstab: &'a str, source: &str, point: &Path) -> Option<&'a str> {
    let is_point = |path: &Path| path == point || path.canonicalize().is_ok_and(|path| path == point);
    fstab.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [its_source, its_point, _, options, ..] = fields[..] else { return None };
        let plain = |field: &str| field.replace("\\040", " ").replace("\\011", "\t");
        (plain(its_source) == source && is_point(plain(its_point).as_ref())).then_some(options)
    })
}

/// The `OMITTED_OPTIONS` that occur in `options`, unless mount(8) has passed their negation.
fn requested_options(options: &[String], passed: &[String]) -> Vec<&'static str> {
    let has = |options: &[String], option: &str| {
        options.iter().flat_map(|list| split(list)).any(|word| word == option)
    };
    OMITTED_OPTIONS
        .into_iter()
        .filter(|option| has(options, option) && !has(passed, &format!("no{option}")))
        .collect()
}

/// The requested options that mount(8) has not passed on. Empty if the caller is not mount(8).
pub fn options(source: &str, point: &Path, passed: &[String]) -> Vec<&'static str> {
    let line = std::fs::read(format!("/proc/{}/cmdline", std::os::unix::process::parent_id()));
    let line = String::from_utf8_lossy(&line.unwrap_or_default()).into_owned();
    let mut words = line.split_terminator('\0');
    if !words.next().is_some_and(|program| Path::new(program).ends_with("mount")) {
        return vec![];
    }
    let mut call = MountCommandLine::parse(words);
    if call.operands < 2 {
        let fstab = std::fs::read(call.fstab.as_deref().unwrap_or("/etc/fstab")).unwrap_or_default();
        call.options.extend(fstab_options(&String::from_utf8_lossy(&fstab), source, point).map(String::from));
    }
    requested_options(&call.options, passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_found_in_each_form_of_the_command_line() {
        for (line, operands) in [
            ("-t cairn -o suid c:/ /mnt", 2),
            ("c:/ /mnt -tcairn -vosuid", 2),
            ("--options=suid --source c:/ --target=/mnt", 2),
            ("-vo suid --types cairn /mnt", 1),
            ("-a -O _netdev --options suid", 0),
        ] {
            let call = MountCommandLine::parse(line.split(' '));
            assert_eq!((call.options, call.operands), (vec!["suid".to_owned()], operands), "{line}");
        }
    }

    #[test]
    fn only_options_that_were_named_and_not_revoked_are_added() {
        let asked = |list: &str, passed: &str| requested_options(&[list.into()], &[passed.into()]);
        assert_eq!(asked("suid,dev", "rw"), ["suid", "dev"]);
        assert_eq!(asked("suid,dev,nosuid", "rw,nosuid"), ["dev"]);
        assert!(asked("defaults,_netdev,x-a=\"b,suid,c\"", "rw").is_empty());
    }

    #[test]
    fn the_line_of_fstab_is_the_one_with_both_source_and_mount_point() {
        let fstab = "#c:/ /a\\040b cairn old\nc:/ /other cairn dev 0 0\nd:/ /a\\040b cairn dev\nc:/ /a\\040b/ cairn suid";
        assert_eq!(fstab_options(fstab, "c:/", Path::new("/a b")), Some("suid"));
        assert_eq!(fstab_options(fstab, "c:/", Path::new("/a")), None);
    }
}
