//! Compares random keys with a sorted map. `SEED` repeats a run.

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// The keys, and the lengths of their objects.
type Model = BTreeMap<String, u64>;

/// Names that begin with one another, and continue with bytes just below and above `/`.
const NAMES: [&str; 10] = ["a", "a-", "a-b", "a.", "a.b", "a0", "a b", "a- ", "b", "é"];

fn random_key(rng: &mut StdRng) -> String {
    let names = (0..rng.random_range(1..=3)).map(|depth| NAMES[rng.random_range(0..NAMES.len() - 3 * depth)]);
    names.collect::<Vec<_>>().join("/") + if rng.random_bool(0.2) { "/" } else { "" }
}

/// The beginning of a key.
fn random_text(rng: &mut StdRng) -> String {
    random_key(rng).chars().take(rng.random_range(0..9)).collect()
}

/// Why the model has no room for a key.
fn obstacle(model: &Model, key: &str) -> Option<Code> {
    if key.match_indices('/').any(|(at, _)| model.contains_key(&key[..at])) {
        return Some(Code::NotADirectory);
    }
    model.keys().any(|other| other.starts_with(&format!("{key}/"))).then_some(Code::IsADirectory)
}

/// The items of a listing: key, whether it is a prefix, and length.
fn expected(model: &Model, prefix: &str, after: &str, delimited: bool) -> Vec<(String, bool, u64)> {
    let item = |(key, length): (&String, &u64)| match key.strip_prefix(prefix)?.find('/') {
        Some(at) if delimited => Some((key[..=prefix.len() + at].to_owned(), true, 0)),
        _ => Some((key.clone(), false, *length)),
    };
    let items: BTreeSet<_> = model.iter().filter_map(item).filter(|(key, ..)| key.as_str() > after).collect();
    items.into_iter().collect()
}

fn compare(o: &Objects, model: &Model, prefix: &str, after: &str, delimited: bool, limit: u32) {
    let items = o.list(prefix, after, delimited, limit).unwrap().into_iter();
    let items: Vec<_> = items.map(|item| (item.key, item.is_prefix, item.info.version.length)).collect();
    assert_eq!(
        items,
        expected(model, prefix, after, delimited),
        "{prefix:?} after {after:?}, {delimited}, {limit}"
    );
    let first = o.page(prefix, after.as_bytes(), delimited, limit).unwrap();
    assert_eq!(first.next.is_some(), items.len() > limit as usize, "{prefix:?} after {after:?}, {limit}");
}

fn change(o: &mut Objects, model: &mut Model, rng: &mut StdRng) {
    let known = |rng: &mut StdRng| model.keys().nth(rng.random_range(0..=model.len())).cloned();
    let key = random_key(rng);
    let some = known(rng).unwrap_or_else(|| random_key(rng));
    o.trash = rng.random();
    match rng.random_range(0..10) {
        0..6 => {
            let length = if key.ends_with('/') { 0 } else { rng.random_range(0..100) };
            assert_eq!(refusal(o.put(&key, length)), obstacle(model, &key), "put {key}");
            if obstacle(model, &key).is_none() {
                model.insert(key, length);
            }
        }
        6 if !key.ends_with('/') && !some.ends_with('/') => {
            let why = if model.contains_key(&some) { obstacle(model, &key) } else { Some(Code::NotFound) };
            let moved = o.put_from(&key, Source::Moved { from: some.clone().into() });
            assert_eq!(refusal(moved), why, "move {some} to {key}");
            if why.is_none() {
                let length = model.remove(&some).expect("it was moved");
                model.insert(key, length);
            }
        }
        _ => {
            assert_eq!(o.delete_all(vec![deletion(&some), deletion(&key)]), Ok(vec![None, None]));
            model.retain(|other, _| ![&some, &key].contains(&other));
        }
    }
}

#[test]
fn random_keys_behave_like_a_sorted_map() {
    let first = std::env::var("SEED").map_or_else(|_| rand::random::<u32>().into(), |n| n.parse().unwrap());
    for seed in first..first + 10u64 {
        println!("SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut o = Objects::new();
        let mut model = Model::new();
        for _ in 0..200 {
            change(&mut o, &mut model, &mut rng);
            let key = random_key(&mut rng);
            assert_eq!(o.stat(&key).ok().map(|object| object.attr.length), model.get(&key).copied(), "{key}");
            let prefix = random_text(&mut rng);
            let after = random_text(&mut rng);
            compare(&o, &model, &prefix, &after, rng.random(), rng.random_range(1..6));
        }
        let before = image(&o.d.state);
        o.d.state = o.d.reread();
        assert_eq!(image(&o.d.state), before);
        for after in model.keys() {
            let prefix: String = after.chars().take(rng.random_range(0..4)).collect();
            compare(&o, &model, &prefix, after, rng.random(), rng.random_range(1..30));
        }
        o.delete_all(model.keys().map(|key| deletion(key)).collect()).unwrap();
        o.expire();
        assert_eq!(o.d.state.inode_and_chunk_counts(), (2, 0, 0), "directories or chunks were left behind");
    }
}

#[test]
fn a_listing_skips_what_cannot_be_a_key_in_bounded_steps() {
    let mut o = Objects::new();
    let owner = Owner::default();
    for n in 0..5000 {
        o.other(Mutation::Symlink {
            path: format!("/b/l/{n}").into(),
            target: "x".into(),
            parents: true,
            owner,
        });
    }
    let long = format!("{}k", "directory/".repeat(102));
    for path in
        ["/b/.cairn-uploads/1/part", "/b/new\nline/k", &format!("/b/{long}1234"), &format!("/b/{long}123")]
    {
        o.other(create(path, false));
    }
    o.other(Mutation::Mkdir { path: b"/b/\xff".into(), parents: false, mode: 0o755, owner });
    o.put("z", 0).unwrap();
    let first = o.page("", b"e", false, 9).unwrap();
    assert_eq!((first.items, first.next.is_some()), (vec![], true));
    assert_eq!(o.keys(""), [format!("{long}123"), "z".into()]);
    for prefix in ["/", "l//", "new\nline/", "z/", "../"] {
        assert_eq!(o.keys(prefix), [""; 0], "{prefix:?}");
    }
}
