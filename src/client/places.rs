//! Where a worker keeps its connections: a place is a part of the tags of a connection's operations.
//!
//! An outcome may arrive after its connection has closed and another one has reused the index. Sequence
//! numbers therefore continue from one connection to the next, so that a late outcome never matches a newer
//! command.

use std::rc::Rc;

use slab::Slab;

/// Things by place, each with the number that the next occupant of its place begins with.
pub struct Places<T> {
    occupants: Slab<Rc<T>>,
    first_numbers: Vec<u32>,
}

impl<T> Default for Places<T> {
    fn default() -> Self {
        Places { occupants: Slab::new(), first_numbers: Vec::new() }
    }
}

impl<T> Places<T> {
    /// Gives a place to what `build` makes of it and of the first number to be used there.
    pub fn add(&mut self, build: impl FnOnce(u32, u32) -> T) -> Rc<T> {
        let entry = self.occupants.vacant_entry();
        let place = entry.key();
        if place >= self.first_numbers.len() {
            self.first_numbers.resize(place + 1, 0);
        }
        let first = self.first_numbers.get(place).copied().unwrap_or_default();
        Rc::clone(entry.insert(Rc::new(build(u32::try_from(place).unwrap_or(u32::MAX), first))))
    }

    pub fn get(&self, place: u32) -> Option<Rc<T>> {
        self.occupants.get(place as usize).map(Rc::clone)
    }

    /// Frees `place` if `occupant` has it, whose last number was the one before `next`.
    pub fn remove(&mut self, place: u32, occupant: &T, next: u32) {
        let place = place as usize;
        if self.occupants.get(place).is_some_and(|present| std::ptr::eq(&**present, occupant)) {
            self.occupants.remove(place);
            if let Some(first) = self.first_numbers.get_mut(place) {
                *first = next;
            }
        }
    }

    /// All of them.
    pub fn all(&self) -> Vec<Rc<T>> {
        self.occupants.iter().map(|(_, occupant)| Rc::clone(occupant)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_freed_by_its_occupant_only() {
        let mut places = Places::default();
        let first = places.add(|place, _| (place, "first"));
        places.remove(0, &first, 7);
        let second = places.add(|place, _| (place, "second"));
        assert_eq!(second.0, 0, "the second entry reuses the index of the first");
        places.remove(0, &first, 9);
        assert!(places.get(0).is_some_and(|present| Rc::ptr_eq(&present, &second)));
    }

    #[test]
    fn numbers_go_on_from_one_occupant_to_the_next() {
        let mut places = Places::default();
        let first = places.add(|_, number| number);
        let beside = places.add(|_, number| number);
        places.remove(0, &first, 300);
        assert_eq!((*first, *beside, *places.add(|_, number| number)), (0, 0, 300));
    }
}
