"""The cluster status model."""
