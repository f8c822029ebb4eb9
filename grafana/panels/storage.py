"""*Storage*: log, syncs, flushes, compaction, tables, cache, and how often a byte is written."""

from grafana_foundation_sdk.models import units
from grafana_foundation_sdk.models.dashboard import Dashboard

from panels.parts import Query, Text, board, by_node, figure, gauge, lines, named, percentile, rate

LOG, FLUSHED = rate("annulus_log_bytes_total"), rate("annulus_flushed_bytes_total")
COMPACTED = rate("annulus_compaction_written_bytes_total")
HITS, MISSES = rate("annulus_cache_hits_total"), rate("annulus_cache_misses_total")
TOMORROW = 'clamp_min(predict_linear(annulus_disk_free_bytes{job="$cluster"}[1h], 86400), 0) / annulus_disk_size_bytes'


def build() -> Dashboard:
    """What to look at when disks are slow or full."""
    return board(
        "Storage",
        "The storage engine: WAL fsync latency, flushes, compaction, write stalls and the block cache.",
        [
            figure(
                Text("Corrupt SSTables", "Table files that failed a checksum. Normal is 0; see AnnulusTablesDamaged.", units.Short),
                f"sum({gauge('annulus_tables_damaged')})",
                steps=[(1, "red")],
            ),
            figure(
                Text("Disk usage in 24 hours", "Fullest disk, extrapolated from the last hour. Normal is below 90%.", units.PercentUnit),
                f"1 - min({named(f'({TOMORROW})')})",
                steps=[(0.9, "orange"), (1, "red")],
            ),
            figure(
                Text("Compaction backlog", "Normal is 0%. Above 0% writes are throttled; at 100% they stall.", units.PercentUnit),
                f"max({gauge('annulus_compaction_debt_ratio')})",
                steps=[(0.01, "orange"), (1, "red")],
            ),
            figure(
                Text("Write amplification", "WAL, flush and compaction bytes per WAL byte. Normal is 2 to 20.", "suffix:x"),
                f"(sum({LOG}) + sum({FLUSHED}) + sum({COMPACTED})) / sum({LOG})",
                none="no writes",
            ),
            figure(
                Text("Block cache hit rate", "If it is low and reads are slow, raise cache-bytes.", units.PercentUnit),
                f"sum({HITS}) / (sum({HITS}) + sum({MISSES}))",
                none="no reads",
            ),
            figure(
                Text("Data size", "SSTables on all nodes. Roughly the data set times the replication factor.", units.BytesIEC),
                f"sum({gauge('annulus_table_bytes')})",
            ),
            by_node(lines(
                Text("WAL fsync latency, p99", "Normal on an SSD is below 10 ms. With durability sync it determines write latency.", units.Seconds),
                Query(percentile("annulus_log_sync_duration_seconds", "name"), "{{name}}"),
            )),
            by_node(lines(
                Text("Commit wait, p99", "How long a batch of replies waits until its data is durable. Normally follows fsync latency.", units.Seconds),
                Query(percentile("annulus_commit_duration_seconds", "name"), "{{name}}"),
            )),
            lines(
                Text("Disk writes", "All nodes. A write goes to the WAL, is flushed to an SSTable, and is rewritten by compaction.", units.BytesPerSecondIEC),
                Query(f"sum({LOG})", "WAL"),
                Query(f"sum({FLUSHED})", "flush"),
                Query(f"sum({COMPACTED})", "compaction"),
                stacked=True,
            ),
            by_node(lines(
                Text("Compaction backlog by node", "Normal is 0%, with peaks under load. If a node stays high, its disk is too slow.", units.PercentUnit),
                Query(f"sum by (name) ({gauge('annulus_compaction_debt_ratio')})", "{{name}}"),
                limits=[(1, "red")],
            )),
            by_node(lines(
                Text("Write stalls", "Share of time in which writes were stalled. Normal is 0%.", units.PercentUnit),
                Query(f"sum by (name) ({rate('annulus_write_stall_seconds_total')})", "{{name}}"),
                width=8,
            )),
            lines(
                Text("Data size by LSM level", "Flushes write to level 0. A large level 0 means that compaction is behind.", units.BytesIEC),
                Query(f"sum by (level) ({gauge('annulus_table_bytes')})", "level {{level}}"),
                width=8,
                stacked=True,
            ),
            by_node(lines(
                Text("Disk reads", "Block reads per second that missed both the block cache and the page cache.", units.OpsPerSecond),
                Query(f"sum by (name) ({rate('annulus_device_reads_total')})", "{{name}}"),
                width=8,
            )),
            by_node(lines(
                Text("Cached data", "Live data in cache mode. Normal is at most max-data-bytes, and 0 outside cache mode.", units.BytesIEC),
                Query(f"sum by (name) ({gauge('annulus_data_bytes')})", "{{name}}"),
            )),
            by_node(lines(
                Text("Evictions", "Keys evicted per second, counted by their leader. Normal is 0 outside cache mode.", units.OpsPerSecond),
                Query(f"sum by (name) ({rate('annulus_evicted_keys_total')})", "{{name}}"),
            )),
        ],
    )
