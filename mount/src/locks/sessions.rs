//! Which programs have locked a file under a claim, and so which claims are lost together.
//!
//! One lock often guards several files. If another machine has taken it during an outage, the unsent data of those
//! files must not return either. Programs count by their session, since a lock passes to child processes, and
//! `flock FILE COMMAND` takes it for another process.

use std::collections::HashMap;

/// More sessions of one claim count as all.
const SESSIONS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) enum Sessions {
    These(Vec<u32>),
    Any,
}

impl Sessions {
    pub const NONE: Sessions = Sessions::These(vec![]);

    pub fn add(&mut self, session: u32) {
        match self {
            Sessions::These(known) if known.contains(&session) => {}
            Sessions::These(known) if known.len() < SESSIONS_MAX => known.push(session),
            _ => *self = Sessions::Any,
        }
    }
}

/// The claims of `kept` that share a session with none of `lost`, nor with a claim that does.
pub(super) fn unrelated<'a, T>(
    lost: impl IntoIterator<Item = &'a Sessions>,
    kept: Vec<(T, &'a Sessions)>,
) -> Vec<T> {
    let mut by_session = HashMap::<Option<u32>, Vec<usize>>::new();
    for (index, (_, sessions)) in kept.iter().enumerate() {
        match sessions {
            Sessions::These(all) => {
                all.iter().for_each(|one| by_session.entry(Some(*one)).or_default().push(index))
            }
            Sessions::Any => by_session.entry(None).or_default().push(index),
        }
    }

    let mut is_lost = vec![false; kept.len()];
    let mut unvisited: Vec<&Sessions> = lost.into_iter().collect();
    while let Some(sessions) = unvisited.pop() {
        let related: Vec<_> = match sessions {
            Sessions::These(all) if all.is_empty() => vec![],
            Sessions::These(all) => all
                .iter()
                .copied()
                .map(Some)
                .chain([None])
                .filter_map(|key| by_session.remove(&key))
                .collect(),
            Sessions::Any => std::mem::take(&mut by_session).into_values().collect(),
        };
        for index in related.into_iter().flatten() {
            if !std::mem::replace(&mut is_lost[index], true) {
                unvisited.push(kept[index].1);
            }
        }
    }
    kept.into_iter().zip(is_lost).filter(|(_, is_lost)| !is_lost).map(|((claim, _), _)| claim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(numbers: impl IntoIterator<Item = u32>) -> Sessions {
        let mut sessions = Sessions::NONE;
        numbers.into_iter().for_each(|number| sessions.add(number));
        sessions
    }

    #[test]
    fn a_loss_spreads_through_shared_sessions_and_in_doubt_to_all() {
        let claims = [of([1, 2]), of([2]), of([3]), of([]), of(100..200)];
        let left = |lost: Sessions, count: usize| unrelated([&lost], (0..count).zip(&claims).collect());
        assert_eq!(left(of([1]), 4), [2, 3]);
        assert_eq!(left(of([]), 5), [0, 1, 2, 3, 4], "nobody has used the lost claim");
        assert_eq!(left(of([9]), 5), [3], "the last claim has had too many sessions to tell");
    }
}
