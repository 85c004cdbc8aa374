//! A slab: a collection whose entries keep their place, with keys that stay safe to use after their
//! entry was removed.

/// An empty slab keeps the memory for this many entries.
const KEPT_CAPACITY: usize = 64;

/// Identifies an entry.
///
/// Each new entry gets another `generation`, so a late event for a closed connection can't reach
/// the connection that uses the same slot now. Generations repeat after 2^32 entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlabKey {
    pub index: u32,
    /// Never 0.
    pub generation: u32,
}

/// A slab that frees its memory when the last entry is removed.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    entries: slab::Slab<Entry<T>>,
    last_generation: u32,
}

#[derive(Debug)]
struct Entry<T> {
    generation: u32,
    value: T,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { entries: slab::Slab::new(), last_generation: 0 }
    }
}

impl<T> Slab<T> {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds an entry. The caller must keep the number of entries below 2^30.
    pub(crate) fn insert(&mut self, value: T) -> SlabKey {
        // Wrap around to 1, because a generation is never 0.
        self.last_generation = self.last_generation.checked_add(1).unwrap_or(1);
        let generation = self.last_generation;

        let index = self.entries.insert(Entry { generation, value });
        SlabKey { index: index as u32, generation }
    }

    pub(crate) fn contains(&self, key: SlabKey) -> bool {
        self.entries.get(key.index as usize).is_some_and(|entry| entry.generation == key.generation)
    }

    /// Returns the entry, or None if it was removed.
    pub(crate) fn get_mut(&mut self, key: SlabKey) -> Option<&mut T> {
        let Entry { generation, value } = self.entries.get_mut(key.index as usize)?;
        (*generation == key.generation).then_some(value)
    }

    /// Removes and returns the entry, or returns None if it was removed before.
    pub(crate) fn remove(&mut self, key: SlabKey) -> Option<T> {
        self.get_mut(key)?; // checks the generation
        let Entry { value, .. } = self.entries.remove(key.index as usize);

        if self.is_empty() && self.entries.capacity() > KEPT_CAPACITY {
            self.entries = slab::Slab::new();
        }
        Some(value)
    }

    /// Returns all entries with their keys.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (SlabKey, &mut T)> {
        self.entries.iter_mut().map(|(index, Entry { generation, value })| {
            (SlabKey { index: index as u32, generation: *generation }, value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_never_finds_the_next_entry_in_its_slot() {
        let mut slab = Slab::default();
        let a = slab.insert("a");
        assert_eq!(slab.remove(a), Some("a"));
        let b = slab.insert("b");
        assert_eq!(a.index, b.index, "the slot is reused");
        assert!(slab.get_mut(a).is_none() && slab.remove(a).is_none());
        assert_eq!(slab.get_mut(b), Some(&mut "b"));
    }

    #[test]
    fn the_slab_reuses_slots_and_frees_its_memory_when_empty() {
        let mut slab = Slab::default();
        let keys: Vec<_> = (0..1000u32).map(|i| (i, slab.insert(i))).collect();
        assert_eq!(slab.len(), 1000);
        assert!(keys.iter().all(|&(i, key)| slab.get_mut(key) == Some(&mut i.clone())));
        assert_eq!(slab.iter_mut().map(|(_, v)| u64::from(*v)).sum::<u64>(), 999 * 500);
        for &(_, key) in keys.iter().step_by(2) {
            slab.remove(key);
        }
        let before = slab.entries.capacity();
        let more: Vec<_> = (0..500).map(|i| slab.insert(i)).collect();
        assert_eq!((slab.len(), slab.entries.capacity()), (1000, before));
        for key in keys.iter().map(|k| k.1).chain(more) {
            slab.remove(key);
        }
        assert!(slab.is_empty() && slab.entries.capacity() == 0);
        let key = slab.insert(5);
        assert!(slab.get_mut(key).is_some());
    }
}
