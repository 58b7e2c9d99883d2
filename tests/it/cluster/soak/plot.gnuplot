# Draws the samples of a soak test.
#
#   gnuplot -c tests/it/cluster/soak/plot.gnuplot SAMPLES.csv PLOT.svg

samples = ARG1
set datafile separator comma
set datafile columnheaders

# An opaque background keeps the plot readable on a dark page.
set terminal svg size 800,1000 dynamic font "sans-serif,13" background "white" noenhanced
set output ARG2

stats samples using "seconds" nooutput
# Leaves out samples of a long run, so that the file stays below 100 kB.
step = ceil(STATS_records / 180.0)
set xrange [0:STATS_max / 60]
set yrange [0:*]
set offsets 0, 0, graph 0.1, 0

# From Okabe and Ito's palette, which colour-blind readers can tell apart.
set linetype 1 linecolor "#0072b2" linewidth 2
set linetype 2 linecolor "#e69f00" linewidth 1
set linetype 3 linecolor "#009e73" linewidth 1
set linetype 4 linecolor "#555555" linewidth 1
set linetype 5 linecolor "#cc79a7" linewidth 1
set style data lines
set border 3
set tics nomirror out scale 0.5
set grid ytics linetype 1 linecolor "#e4e4e4" linewidth 1

minutes = '(column("seconds") / 60)'
usage(node, name) = column(sprintf("node%d_%s", node, name))
node_title(node) = node == 0 ? "node 0, never restarted" : sprintf("node %d", node)

set multiplot layout 5,1 margins 0.1, 0.97, 0.06, 0.96 spacing 0.05

set key at graph 1, 1 bottom right horizontal maxrows 1 samplen 2 width -6
set ylabel "Memory (MiB)"
plot for [node = 0:2] samples every step using @minutes:(usage(node, "memory_kib") / 1024) \
    linetype node + 1 title node_title(node)

set key off
set ylabel "Disk (MiB)"
plot for [node = 0:2] samples every step using @minutes:(usage(node, "disk_kib") / 1024) \
    linetype node + 1

set ylabel "Open files"
plot for [node = 0:2] samples every step using @minutes:(usage(node, "open_files")) \
    linetype node + 1

set ylabel "Threads"
plot for [node = 0:2] samples every step using @minutes:(usage(node, "threads")) \
    linetype node + 1

set key on
set xlabel "Minutes"
set ylabel "Latency (ms)"
set logscale y
unset mytics
set yrange [*:*]
unset offsets
plot samples every step using @minutes:(column("median_latency_us") / 1000) \
        linetype 4 title "median of a batch", \
    samples every step using @minutes:(column("p99_latency_us") / 1000) \
        linetype 5 title "99th percentile"

unset multiplot
