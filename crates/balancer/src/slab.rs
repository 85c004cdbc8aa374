//! A slab: a collection whose entries keep their place, with keys that stay safe to use after their
//! entry was removed.

const SLOTS_PER_CHUNK: usize = 64;

/// Identifies an entry.
///
/// Each new entry gets another `generation`, so a late event for a closed connection can't reach
/// the connection that uses the same slot now. Generations repeat after 2^32 entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlabKey {
    pub index: u32,
    /// Never 0.
    pub generation: u32,
}

#[derive(Debug)]
enum SlabSlot<T> {
    Free { next_free: Option<u32> },
    Used { generation: u32, value: T },
}

/// A slab that allocates 64 slots at a time. It never copies entries, and frees its memory when the
/// last entry is removed.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    chunks: Vec<Box<[SlabSlot<T>]>>,
    first_free: Option<u32>,
    len: usize,
    last_generation: u32,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Slab<T> {
    /// Creates an empty slab, without allocating memory.
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), first_free: None, len: 0, last_generation: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an entry. The caller must keep the number of entries below 2^30.
    pub(crate) fn insert(&mut self, value: T) -> SlabKey {
        let index = self.first_free.unwrap_or_else(|| self.add_chunk());
        self.last_generation = self.last_generation.checked_add(1).unwrap_or(1);
        let key = SlabKey { index, generation: self.last_generation };
        let slot =
            &mut self.chunks[index as usize / SLOTS_PER_CHUNK][index as usize % SLOTS_PER_CHUNK];
        if let SlabSlot::Free { next_free } = *slot {
            self.first_free = next_free;
        }
        *slot = SlabSlot::Used { generation: key.generation, value };
        self.len += 1;
        key
    }

    /// Returns the entry, or None if it was removed.
    pub(crate) fn get_mut(&mut self, key: SlabKey) -> Option<&mut T> {
        match self
            .chunks
            .get_mut(key.index as usize / SLOTS_PER_CHUNK)?
            .get_mut(key.index as usize % SLOTS_PER_CHUNK)?
        {
            SlabSlot::Used { generation, value } if *generation == key.generation => Some(value),
            _ => None,
        }
    }

    /// Removes and returns the entry, or returns None if it was removed before.
    pub(crate) fn remove(&mut self, key: SlabKey) -> Option<T> {
        self.get_mut(key)?;
        let slot = &mut self.chunks[key.index as usize / SLOTS_PER_CHUNK]
            [key.index as usize % SLOTS_PER_CHUNK];
        let old = std::mem::replace(slot, SlabSlot::Free { next_free: self.first_free });
        self.first_free = Some(key.index);
        self.len -= 1;
        if self.len == 0 && self.chunks.len() > 1 {
            self.chunks = Vec::new();
            self.first_free = None;
        }
        match old {
            SlabSlot::Used { value, .. } => Some(value),
            SlabSlot::Free { .. } => None,
        }
    }

    /// Returns all entries with their keys.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (SlabKey, &mut T)> {
        self.chunks.iter_mut().flatten().enumerate().filter_map(|(i, slot)| match slot {
            SlabSlot::Used { generation, value } => {
                Some((SlabKey { index: i as u32, generation: *generation }, value))
            }
            SlabSlot::Free { .. } => None,
        })
    }

    /// Adds a chunk of free slots, and returns the index of the first.
    fn add_chunk(&mut self) -> u32 {
        let base = (self.chunks.len() * SLOTS_PER_CHUNK) as u32;
        let slot = |i: usize| SlabSlot::Free {
            next_free: (i + 1 < SLOTS_PER_CHUNK).then_some(base + i as u32 + 1),
        };
        self.chunks.push((0..SLOTS_PER_CHUNK).map(slot).collect());
        base
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_never_finds_the_next_entry_in_its_slot() {
        let mut slab = Slab::new();
        let a = slab.insert("a");
        assert_eq!(slab.remove(a), Some("a"));
        let b = slab.insert("b");
        assert_eq!(a.index, b.index, "the slot is reused");
        assert!(slab.get_mut(a).is_none() && slab.remove(a).is_none());
        assert_eq!(slab.get_mut(b), Some(&mut "b"));
    }

    #[test]
    fn the_slab_reuses_slots_and_frees_its_memory_when_empty() {
        let mut slab = Slab::new();
        let keys: Vec<_> = (0..1000u32).map(|i| (i, slab.insert(i))).collect();
        assert_eq!(slab.len(), 1000);
        assert!(keys.iter().all(|&(i, key)| slab.get_mut(key) == Some(&mut i.clone())));
        assert_eq!(slab.iter_mut().map(|(_, v)| u64::from(*v)).sum::<u64>(), 999 * 500);
        for &(_, key) in keys.iter().step_by(2) {
            slab.remove(key);
        }
        let before = slab.chunks.len();
        let more: Vec<_> = (0..500).map(|i| slab.insert(i)).collect();
        assert_eq!((slab.len(), slab.chunks.len()), (1000, before));
        for key in keys.iter().map(|k| k.1).chain(more) {
            slab.remove(key);
        }
        assert!(slab.is_empty() && slab.chunks.is_empty());
        let key = slab.insert(5);
        assert!(slab.get_mut(key).is_some());
    }
}
