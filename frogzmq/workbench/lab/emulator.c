/* Link emulator: one TUN device per host, connected by links with bandwidth, queueing, delay, jitter and loss.
 *
 *   host A --> uplink of A --> [shared uplink] --> path A->B --> [shared downlink] --> downlink of B --> host B
 *
 * A host may be behind a shared link. Packets between two hosts behind the same one do not pass it.
 *
 * An uplink or downlink transmits at a fixed rate from a drop-tail queue whose size is limited in bytes. A path adds
 * delay and jitter and loses packets at random, but never reorders them. All times are computed from each packet's
 * virtual timestamps rather than from when this process woke up, so scheduling delays do not accumulate.
 *
 * Consecutive segments of a TCP stream that arrive close together are carried as one unit (see segments.h).
 * Bandwidth, queueing and loss still apply to each segment.
 *
 * This program exists because tc alone cannot set a delay per pair of hosts, and many kernels lack netem.
 *
 * Usage: emulator CONTROL SEED NETWORK NAMESPACE...
 *
 * Host i has the address 10.77.NETWORK.(i+1) and the device "frogNETWORK" in the i-th namespace. A namespace of "-"
 * marks a host that is not on this network. CONTROL is the path of a Unix stream socket. Each connection carries one
 * command, as a line that is sent in one piece, and one line in reply, "ok ..." or "error ...":
 *
 *   host I up BITS_PER_S down BITS_PER_S upq BYTES downq BYTES
 *   shared S up BITS_PER_S down BITS_PER_S upq BYTES downq BYTES
 *   behind I S     put host I behind shared link S, or behind none if S is -1
 *   path I J delay NS jitter NS loss PARTS_PER_BILLION
 *   stats          return the counters of all links and paths as JSON
 *   reset          set all counters to zero
 *   quit
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#include "segments.h"

#define MAX_HOSTS 32
#define MAX_BYTES (512 << 20)
#define MAX_COMMAND_BYTES 512
#define MAX_EVENTS (2 * MAX_HOSTS)
#define MAX_READS_PER_WAKEUP 64
/* The longest time between the first and last segment of a unit. A unit is delivered when its last segment is due,
 * so earlier segments are late by at most this much, and by as much again for each shared link that they pass. */
#define MAX_UNIT_SPAN_NS 500000
#define NEVER INT64_MAX

typedef struct {
    uint64_t packets, bytes, dropped, lost;
} counters;

typedef struct {
    double rate; /* bits per second */
    int64_t queue_limit; /* bytes */
    int64_t free_at; /* when the last queued packet finishes transmitting */
    counters count;
} access_link;

typedef struct {
    int64_t delay, jitter, last_arrival; /* nanoseconds */
    uint32_t loss; /* parts per billion */
    counters count;
} path;

static int num_hosts, network, epoll_fd, timer_fd;
static int tun[MAX_HOSTS]; /* TUN file descriptors; -1 if the host is not on this network */
static access_link up[MAX_HOSTS], down[MAX_HOSTS];
static access_link shared_up[MAX_HOSTS], shared_down[MAX_HOSTS];
static int behind[MAX_HOSTS]; /* each host's shared link, or NO_LINK */
static path paths[MAX_HOSTS][MAX_HOSTS];
static path to_shared[MAX_HOSTS], from_shared[MAX_HOSTS]; /* between a host and its shared link: no delay or loss */
static unit *heads[MAX_HOSTS], *tails[MAX_HOSTS]; /* per-host FIFO of units queued on the downlink */
static int live_units;
static int64_t live_bytes;
static uint64_t next_sequence, overflow;
static uint64_t seed;
static volatile sig_atomic_t stop;

static void fail(const char *context) {
    fprintf(stderr, "emulator: %s: %s\n", context, strerror(errno));
    exit(1);
}

static int64_t now_ns(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000000000LL + t.tv_nsec;
}

static uint64_t next_random(void) { /* splitmix64 (Steele, Lea, Flood 2014) */
    uint64_t z = (seed += 0x9e3779b97f4a7c15ULL);
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9ULL;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebULL;
    return z ^ (z >> 31);
}

/* -------------------------------------------------------------------- units */
/* Copy `count` segments of a burst into a new unit. If memory is exhausted, count an overflow and return NULL. */
static unit *unit_alloc(const burst *b, int first, int count) {
    int alloc_bytes = unit_alloc_bytes(b, first, count);
    unit *u = live_units < MAX_UNITS && live_bytes + alloc_bytes <= MAX_BYTES ? malloc(alloc_bytes) : NULL;
    if (!u) {
        overflow += count;
        return NULL;
    }
    unit_fill(u, b, first, count);
    u->alloc_bytes = alloc_bytes;
    live_units++;
    live_bytes += alloc_bytes;
    return u;
}

static void unit_free(unit *u) {
    live_units--;
    live_bytes -= u->alloc_bytes;
    free(u);
}

/* -------------------------------------------------------------------- links */
/* Return whether a packet arriving at time `at` fits in the queue, and count it as accepted or dropped. */
static int admit(access_link *s, int64_t at, int size) {
    double queued_bytes = s->free_at > at ? (s->free_at - at) * s->rate / 8e9 : 0;
    if (queued_bytes > 0 && queued_bytes + size > s->queue_limit) {
        s->count.dropped++;
        return 0;
    }
    s->count.packets++;
    s->count.bytes += size;
    return 1;
}

/* Queue `size` bytes that are ready at time `at`, and return the time at which their transmission ends. */
static int64_t transmit(access_link *s, int64_t at, int size) {
    int64_t start = at > s->free_at ? at : s->free_at;
    return s->free_at = start + (int64_t)(size * 8e9 / s->rate);
}

/* Make a unit from `count` segments of a burst, if there are any, and schedule it to reach its next link at `at`. */
static void schedule_unit(burst *b, itinerary trip, int first, int count, int64_t at) {
    unit *u = count ? unit_alloc(b, first, count) : NULL;
    if (!u) return;
    u->trip = trip;
    u->at = at;
    u->sequence = next_sequence++;
    heap_push(u);
}

/* Pass each segment of a burst through a link and the path after it. Consecutive surviving segments that arrive
 * within MAX_UNIT_SPAN_NS form one unit. */
static void pass_link(burst *b, itinerary trip, access_link *link, path *route, int64_t now) {
    int first = 0, count = 0;
    int64_t first_arrival = 0, at = 0;
    for (int i = 0; i < b->segments; i++) {
        int size = segment_size(b, i), discarded = !admit(link, now, size);
        if (!discarded) {
            int64_t arrival = transmit(link, now, size) + route->delay;
            if (route->loss && next_random() % 1000000000ULL < route->loss) {
                route->count.lost++;
                discarded = 1;
            } else {
                if (route->jitter) arrival += (int64_t)(next_random() % (uint64_t)route->jitter);
                if (arrival < route->last_arrival) arrival = route->last_arrival;
                route->last_arrival = arrival;
                route->count.packets++;
                route->count.bytes += size;
                if (count && arrival - first_arrival > MAX_UNIT_SPAN_NS) {
                    schedule_unit(b, trip, first, count, at);
                    count = 0;
                }
                if (!count++) {
                    first = i;
                    first_arrival = arrival;
                }
                at = arrival;
            }
        }
        if (discarded) {
            schedule_unit(b, trip, first, count, at);
            count = 0;
        }
    }
    schedule_unit(b, trip, first, count, at);
}

/* Pass a burst through the sender's own uplink. */
static void send_burst(burst *b, int from, int to, int64_t now) {
    itinerary trip = {from, to, behind[from], behind[to]};
    if (behind[from] == behind[to]) trip.shared_up = trip.shared_down = NO_LINK;
    pass_link(b, trip, &up[from], trip.shared_up == NO_LINK ? &paths[from][to] : &to_shared[from], now);
}

/* Pass a unit through the next shared link once its last segment has arrived there. */
static void enter_shared_link(unit *u) {
    static burst b;
    burst_from_unit(&b, u);
    itinerary rest = u->trip;
    if (u->trip.shared_up != NO_LINK) {
        rest.shared_up = NO_LINK;
        pass_link(&b, rest, &shared_up[u->trip.shared_up], &paths[rest.from][rest.to], u->at);
    } else {
        rest.shared_down = NO_LINK;
        pass_link(&b, rest, &shared_down[u->trip.shared_down], &from_shared[rest.to], u->at);
    }
    unit_free(u);
}

/* Queue a unit on the receiver's downlink once its last segment has arrived. Segments that do not fit are dropped. */
static void enter_downlink(unit *u) {
    access_link *link = &down[u->trip.to];
    int kept = 0, bytes = 0;
    for (int total = u->segments; kept < total; kept++) {
        int size = unit_segment_size(u, kept);
        double queued_bytes = link->free_at > u->at ? (link->free_at - u->at) * link->rate / 8e9 : 0;
        if (queued_bytes > 0 && queued_bytes + bytes + size > link->queue_limit) break;
        bytes += size;
    }
    link->count.dropped += u->segments - kept;
    if (!kept) {
        unit_free(u);
        return;
    }
    link->count.packets += kept;
    link->count.bytes += bytes;
    int last_size = unit_segment_size(u, kept - 1);
    unit_truncate(u, kept);
    /* The earlier segments arrived before the last one, so an idle link would already have transmitted them. */
    u->at = transmit(link, u->at - (int64_t)((bytes - last_size) * 8e9 / link->rate), bytes);
    u->next = NULL;
    if (tails[u->trip.to]) tails[u->trip.to]->next = u;
    else heads[u->trip.to] = u;
    tails[u->trip.to] = u;
}

static void read_host(int host) {
    static burst b;
    for (int n = 0; n < MAX_READS_PER_WAKEUP; n++) {
        if (!burst_read(&b, tun[host])) return;
        /* Forward only IPv4 packets addressed to another host on this network. */
        int to = burst_destination(&b, network);
        if (to >= 0 && to < num_hosts && to != host && tun[to] >= 0) send_burst(&b, host, to, now_ns());
    }
}

/* Process all units that are due. Return the time at which the next one is due, or NEVER. */
static int64_t advance(void) {
    for (;;) {
        int64_t now = now_ns(), next = NEVER;
        int moved = 0;
        while (heap_size && heap[0]->at <= now) {
            unit *u = heap_pop();
            if (u->trip.shared_up == NO_LINK && u->trip.shared_down == NO_LINK) enter_downlink(u);
            else enter_shared_link(u);
            moved = 1;
        }
        for (int host = 0; host < num_hosts; host++) {
            unit *u;
            while ((u = heads[host]) && u->at <= now) {
                heads[host] = u->next;
                if (!heads[host]) tails[host] = NULL;
                if (unit_write(u, tun[host]) < 0 && errno != EAGAIN && errno != EIO)
                    fprintf(stderr, "emulator: Cannot deliver a packet to host %d: %s.\n", host, strerror(errno));
                unit_free(u);
                moved = 1;
            }
            if (heads[host] && heads[host]->at < next) next = heads[host]->at;
        }
        if (heap_size && heap[0]->at < next) next = heap[0]->at;
        if (!moved) return next;
    }
}

/* ------------------------------------------------------------------ control */
static void print_counters(FILE *out, const counters *c) {
    fprintf(out, "{\"packets\":%llu,\"bytes\":%llu,\"dropped\":%llu,\"lost\":%llu}",
            (unsigned long long)c->packets, (unsigned long long)c->bytes, (unsigned long long)c->dropped,
            (unsigned long long)c->lost);
}

static void print_links(FILE *out, const char *name, const access_link *links) {
    fprintf(out, "\"%s\":[", name);
    for (int i = 0; i < num_hosts; i++) {
        if (i) fputc(',', out);
        print_counters(out, &links[i].count);
    }
    fputs("],", out);
}

/* Print the fields of LinkStats in emulator.py. */
static void stats(FILE *out) {
    fprintf(out, "ok {\"overflow\":%llu,", (unsigned long long)overflow);
    print_links(out, "up", up);
    print_links(out, "down", down);
    fputs("\"paths\":[", out);
    for (int i = 0; i < num_hosts; i++) {
        fputs(i ? ",{" : "{", out);
        for (int j = 0, printed = 0; j < num_hosts; j++) {
            if (j == i) continue;
            fprintf(out, "%s\"%d\":", printed++ ? "," : "", j);
            print_counters(out, &paths[i][j].count);
        }
        fputc('}', out);
    }
    fputs("],\"uplinks\":[", out);
    int num_shared = 0;
    for (int i = 0; i < num_hosts; i++)
        if (behind[i] >= num_shared) num_shared = behind[i] + 1;
    for (int i = 0; i < num_shared; i++) {
        fprintf(out, "%s{\"up\":", i ? "," : "");
        print_counters(out, &shared_up[i].count);
        fputs(",\"down\":", out);
        print_counters(out, &shared_down[i].count);
        fputc('}', out);
    }
    fputs("]}\n", out);
}

static void reset(void) {
    memset(&overflow, 0, sizeof overflow);
    for (int i = 0; i < num_hosts; i++) {
        memset(&up[i].count, 0, sizeof(counters));
        memset(&down[i].count, 0, sizeof(counters));
        memset(&shared_up[i].count, 0, sizeof(counters));
        memset(&shared_down[i].count, 0, sizeof(counters));
        for (int j = 0; j < num_hosts; j++) memset(&paths[i][j].count, 0, sizeof(counters));
    }
}

static void set_rate(access_link *s, double rate) {
    int64_t now = now_ns();
    /* The backlog drains at the new rate. Units that are already scheduled keep their times. */
    if (s->free_at > now)
        s->free_at = now + (int64_t)((s->free_at - now) * s->rate / rate);
    s->rate = rate;
}

static void run_command(FILE *out, const char *line) {
    int i, j;
    double up_rate, down_rate;
    long long a, b, c;
    int is_shared = sscanf(line, "shared %d up %lf down %lf upq %lld downq %lld", &i, &up_rate, &down_rate, &a, &b) == 5;
    if (is_shared || sscanf(line, "host %d up %lf down %lf upq %lld downq %lld", &i, &up_rate, &down_rate, &a, &b) == 5) {
        if (i < 0 || i >= num_hosts || !(up_rate >= 1) || !(down_rate >= 1) || a < 1 || b < 1) {
            fputs("error no such link, or a rate or queue below 1\n", out);
            return;
        }
        access_link *uplink = is_shared ? &shared_up[i] : &up[i];
        access_link *downlink = is_shared ? &shared_down[i] : &down[i];
        set_rate(uplink, up_rate);
        set_rate(downlink, down_rate);
        uplink->queue_limit = a;
        downlink->queue_limit = b;
    } else if (sscanf(line, "behind %d %d", &i, &j) == 2) {
        if (i < 0 || i >= num_hosts || j < NO_LINK || j >= num_hosts) {
            fputs("error no such host or shared link\n", out);
            return;
        }
        behind[i] = j;
    } else if (sscanf(line, "path %d %d delay %lld jitter %lld loss %lld", &i, &j, &a, &b, &c) == 5) {
        if (i < 0 || i >= num_hosts || j < 0 || j >= num_hosts || i == j || a < 0 || b < 0 || c < 0 || c > 1000000000) {
            fputs("error no such path, or a number out of range\n", out);
            return;
        }
        paths[i][j].delay = a;
        paths[i][j].jitter = b;
        paths[i][j].loss = (uint32_t)c;
    } else if (!strcmp(line, "stats")) {
        stats(out);
        return;
    } else if (!strcmp(line, "reset")) {
        reset();
    } else if (!strcmp(line, "quit")) {
        stop = 1;
    } else {
        fputs("error unknown command\n", out);
        return;
    }
    fputs("ok\n", out);
}

/* Answer the command that has arrived on a connection, and close it. */
static void serve_client(int fd) {
    char line[MAX_COMMAND_BYTES] = "";
    FILE *out = fdopen(fd, "w");
    if (!out) fail("fdopen");
    if (read(fd, line, sizeof line - 1) > 0) {
        line[strcspn(line, "\n")] = 0;
        run_command(out, line);
    }
    fclose(out);
}

static void watch(int fd, uint32_t tag) {
    struct epoll_event event = {.events = EPOLLIN, .data.u32 = tag};
    if (epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &event)) fail("epoll_ctl");
}

/* -------------------------------------------------------------------- start */
static int open_tun(const char *netns_name) {
    if (!strcmp(netns_name, "-")) return -1;
    char name[256];
    snprintf(name, sizeof name, "/run/netns/%s", netns_name);
    int ns = open(name, O_RDONLY | O_CLOEXEC);
    if (ns < 0 || setns(ns, CLONE_NEWNET)) fail(name);
    close(ns);
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK | O_CLOEXEC);
    if (fd < 0) fail("/dev/net/tun");
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    snprintf(request.ifr_name, IFNAMSIZ, "frog%d", network);
    if (ioctl(fd, TUNSETIFF, &request)) fail("TUNSETIFF");
    if (ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)) fail("TUNSETOFFLOAD");
    return fd;
}

static void on_signal(int number) {
    (void)number;
    stop = 1;
}

/* epoll tags. A tag below TIMER is a host index, and CLIENT + n is the connection with descriptor n. */
enum { TIMER = 1000, LISTEN, CLIENT };

int main(int argc, char **argv) {
    if (argc < 6 || argc - 4 > MAX_HOSTS) {
        fprintf(stderr, "usage: emulator CONTROL SEED NETWORK NAMESPACE NAMESPACE... (at most %d)\n", MAX_HOSTS);
        return 2;
    }
    seed = strtoull(argv[2], NULL, 10);
    network = atoi(argv[3]);
    num_hosts = argc - 4;
    int original_netns = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    for (int i = 0; i < num_hosts; i++) tun[i] = open_tun(argv[4 + i]);
    if (setns(original_netns, CLONE_NEWNET)) fail("own namespace");
    close(original_netns);
    for (int i = 0; i < num_hosts; i++) {
        up[i].rate = down[i].rate = 1e9;
        up[i].queue_limit = down[i].queue_limit = 1 << 18;
        shared_up[i] = shared_down[i] = up[i];
        behind[i] = NO_LINK;
    }

    struct sigaction act = {.sa_handler = on_signal};
    sigaction(SIGTERM, &act, NULL);
    sigaction(SIGINT, &act, NULL);
    signal(SIGPIPE, SIG_IGN);
    /* Use real-time scheduling, because one time slice is longer than the delay of many links. If it is not
     * permitted, continue without it. */
    struct sched_param priority = {.sched_priority = 10};
    sched_setscheduler(0, SCHED_RR, &priority);

    int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (strlen(argv[1]) >= sizeof address.sun_path) {
        fprintf(stderr, "emulator: The path %s is too long for a Unix socket.\n", argv[1]);
        return 2;
    }
    strcpy(address.sun_path, argv[1]);
    unlink(argv[1]);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 8)) fail(argv[1]);

    epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    timer_fd = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC);
    watch(timer_fd, TIMER);
    watch(listener, LISTEN);
    for (int i = 0; i < num_hosts; i++)
        if (tun[i] >= 0) watch(tun[i], i);
    puts("ready");
    fflush(stdout);

    int64_t armed = NEVER;
    while (!stop) {
        int64_t next = advance();
        if (next != armed) {
            struct itimerspec when = {0};
            if (next != NEVER) {
                when.it_value.tv_sec = next / 1000000000LL;
                when.it_value.tv_nsec = next % 1000000000LL;
            }
            timerfd_settime(timer_fd, TFD_TIMER_ABSTIME, &when, NULL);
            armed = next;
        }
        struct epoll_event events[MAX_EVENTS];
        int count = epoll_wait(epoll_fd, events, MAX_EVENTS, -1);
        for (int n = 0; n < count; n++) {
            uint32_t tag = events[n].data.u32;
            if (tag < TIMER) {
                read_host(tag);
            } else if (tag == TIMER) {
                uint64_t ticks;
                if (read(timer_fd, &ticks, sizeof ticks) > 0) armed = NEVER;
            } else if (tag == LISTEN) {
                int fd = accept4(listener, NULL, NULL, SOCK_CLOEXEC);
                if (fd >= 0) watch(fd, CLIENT + fd);
            } else {
                serve_client(tag - CLIENT);
            }
        }
    }
    unlink(argv[1]);
    return 0;
}
