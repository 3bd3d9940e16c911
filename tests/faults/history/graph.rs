//! Cycle detection in a transaction dependency graph (Adya, 1999), extended with real-time edges.

use std::collections::{BTreeMap, VecDeque};

/// Why the source of an edge must be serialized before its target.
#[derive(Clone, Copy, Debug)]
pub(super) enum Dependency {
    /// The target overwrote a version that the source wrote.
    WriteWrite,
    /// The target read a version that the source wrote.
    WriteRead,
    /// The target overwrote a version that the source read (an anti-dependency).
    ReadWrite,
    /// The source was acknowledged before the target was invoked.
    RealTime,
}

/// The outgoing edges of each transaction, indexed by the transaction's position in the history.
pub(super) struct Graph(Vec<Vec<(usize, Dependency)>>);

/// The state of a vertex in the depth-first search.
#[derive(Clone, Copy)]
enum Mark {
    Unvisited,
    /// The vertex is on the current search path, so reaching it again closes a cycle.
    OnPath,
    /// The search from the vertex has finished.
    Finished,
}

impl Graph {
    pub(super) fn new(transaction_count: usize) -> Graph {
        Graph(vec![Vec::new(); transaction_count])
    }

    /// Adds an edge, unless it leads from a transaction to itself.
    pub(super) fn add(&mut self, source: usize, target: usize, dependency: Dependency) {
        if source != target {
            self.0[source].push((target, dependency));
        }
    }

    /// Returns a cycle as a list of transactions, each with the edge that leads to the next.
    pub(super) fn find_cycle(&self) -> Option<Vec<(usize, Dependency)>> {
        let mut marks = vec![Mark::Unvisited; self.0.len()];
        let start = (0..self.0.len()).find_map(|vertex| self.vertex_on_cycle(vertex, &mut marks))?;
        Some(self.shortest_cycle_through(start))
    }

    /// Searches depth-first from `vertex`, and returns a vertex that lies on a cycle, or `None` if no cycle
    /// is reachable.
    fn vertex_on_cycle(&self, vertex: usize, marks: &mut [Mark]) -> Option<usize> {
        match marks[vertex] {
            Mark::OnPath => Some(vertex),
            Mark::Finished => None,
            Mark::Unvisited => {
                marks[vertex] = Mark::OnPath;
                let found = self.0[vertex].iter().find_map(|(next, _)| self.vertex_on_cycle(*next, marks));
                marks[vertex] = Mark::Finished;
                found
            }
        }
    }

    /// Finds the shortest cycle through `start` by breadth-first search. The cycle that the depth-first
    /// search found can be too long for a person to follow in a failure report.
    fn shortest_cycle_through(&self, start: usize) -> Vec<(usize, Dependency)> {
        let mut predecessors = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while !predecessors.contains_key(&start) {
            let vertex = queue.pop_front().expect("the start is on a cycle");
            for &(next, dependency) in &self.0[vertex] {
                predecessors.entry(next).or_insert_with(|| {
                    queue.push_back(next);
                    (vertex, dependency)
                });
            }
        }
        let mut cycle = vec![predecessors[&start]];
        while cycle[0].0 != start {
            cycle.insert(0, predecessors[&cycle[0].0]);
        }
        cycle
    }
}
