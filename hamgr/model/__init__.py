"""Data types shared by all layers: records, heartbeats, events, effects and specs. No I/O."""
