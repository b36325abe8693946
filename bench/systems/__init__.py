"""The systems under test, each a `bench.harness.cluster.BenchmarkCluster`."""
