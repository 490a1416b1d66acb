/* Link emulator: one TUN device per host, joined by links with rate, queue, delay, jitter and loss.
 *
 *   host A --> uplink of A --> path A->B --> downlink of B --> host B
 *
 * An uplink or downlink is a server of fixed rate with a queue bounded in bytes (a full queue drops what comes);
 * a path adds delay and jitter, never reorders, and loses packets at random. All times are computed from the
 * packet's own virtual times, not from when this process woke up, so being late once does not add up. Segments
 * of one TCP stream that follow each other closely travel as one unit (segments.h); rates, queues and loss are
 * about each of them all the same. (tc alone has no delay for each pair of hosts, and netem is missing from many kernels.)
 *
 * Usage: emulator CONTROL SEED NETWORK NAMESPACE...
 * Host i is 10.77.NETWORK.(i+1) and has the device "frogNETWORK" in namespace i; one whose namespace is "-" is not on
 * this network. CONTROL is the path of a unix stream socket that takes one command a line and answers one line,
 * "ok ..." or "error ...":
 *
 *   host I up BITS_PER_S down BITS_PER_S upq BYTES downq BYTES
 *   path I J delay NS jitter NS loss PARTS_PER_BILLION
 *   stats          counters of all hosts and paths as JSON
 *   reset          all counters to zero
 *   quit
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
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
#define MAX_CLIENTS 8
#define LINE 512
#define BURST 64
#define SPAN 500000 /* ns from the first to the last segment of a unit; the last is on time, the first waits for it */
#define NEVER INT64_MAX

typedef struct {
    uint64_t packets, bytes, dropped, lost;
} counter;

typedef struct {
    double rate;      /* bits per second */
    int64_t queue;    /* bytes */
    int64_t free_at;  /* when the last packet taken has been sent */
    counter count;
} server;

typedef struct {
    int64_t delay, jitter, last;
    uint32_t loss;  /* of 1e9 */
    counter count;
} path;

static int hosts, network, epoll_fd, timer_fd;
static int tun[MAX_HOSTS]; /* -1: not on this network */
static server up[MAX_HOSTS], down[MAX_HOSTS];
static path paths[MAX_HOSTS][MAX_HOSTS];
static unit *heads[MAX_HOSTS], *tails[MAX_HOSTS]; /* leaving downlinks, in order */
static int live;
static int64_t live_bytes;
static uint64_t next_order, overflow;
static uint64_t seed;
static volatile sig_atomic_t stop;

static void fail(const char *what) {
    fprintf(stderr, "emulator: %s: %s\n", what, strerror(errno));
    exit(1);
}

static int64_t now_ns(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000000000LL + t.tv_nsec;
}

static uint64_t draw(void) { /* splitmix64 (Steele, Lea, Flood 2014) */
    uint64_t z = (seed += 0x9e3779b97f4a7c15ULL);
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9ULL;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebULL;
    return z ^ (z >> 31);
}

/* -------------------------------------------------------------------- units */
static unit *take(const burst *b, int first, int count) {
    int room = unit_room(b, first, count);
    unit *u = live < MAX_UNITS && live_bytes + room <= MAX_BYTES ? malloc(room) : NULL;
    if (!u) {
        overflow += count;
        return NULL;
    }
    unit_fill(u, b, first, count);
    u->room = room;
    live++;
    live_bytes += room;
    return u;
}

static void give(unit *u) {
    live--;
    live_bytes -= u->room;
    free(u);
}

/* -------------------------------------------------------------------- links */
/* Whether a packet that comes at ``at`` has room in the queue; counts it either way. */
static int admit(server *s, int64_t at, int size) {
    double waiting = s->free_at > at ? (s->free_at - at) * s->rate / 8e9 : 0;
    if (waiting > 0 && waiting + size > s->queue) {
        s->count.dropped++;
        return 0;
    }
    s->count.packets++;
    s->count.bytes += size;
    return 1;
}

/* When it has been sent, if its transmission could begin at ``at``. */
static int64_t serve(server *s, int64_t at, int size) {
    int64_t start = at > s->free_at ? at : s->free_at;
    return s->free_at = start + (int64_t)(size * 8e9 / s->rate);
}

static void set_off(burst *b, int from, int to, int first, int count, int64_t at) {
    unit *u = count ? take(b, first, count) : NULL;
    if (!u) return;
    u->from = from;
    u->to = to;
    u->at = at;
    u->order = next_order++;
    push(u);
}

/* From a host into its uplink and onto the path, segment by segment; those that stay together go together. */
static void enter(burst *b, int from, int to, int64_t now) {
    path *way = &paths[from][to];
    server *line = &up[from];
    int first = 0, count = 0;
    int64_t began = 0, at = 0;
    for (int i = 0; i < b->segments; i++) {
        int size = segment_size(b, i), gone = !admit(line, now, size);
        if (!gone) {
            int64_t then = serve(line, now, size) + way->delay;
            if (way->loss && draw() % 1000000000ULL < way->loss) {
                way->count.lost++;
                gone = 1;
            } else {
                if (way->jitter) then += (int64_t)(draw() % (uint64_t)way->jitter);
                if (then < way->last) then = way->last;
                way->last = then;
                way->count.packets++;
                way->count.bytes += size;
                if (count && then - began > SPAN) {
                    set_off(b, from, to, first, count, at);
                    count = 0;
                }
                if (!count++) {
                    first = i;
                    began = then;
                }
                at = then;
            }
        }
        if (gone) {
            set_off(b, from, to, first, count, at);
            count = 0;
        }
    }
    set_off(b, from, to, first, count, at);
}

static void arrive(unit *u) { /* at the downlink, with its last segment */
    server *line = &down[u->to];
    int kept = 0, bytes = 0;
    for (int whole = u->segments; kept < whole; kept++) {
        int size = unit_segment_size(u, kept);
        double waiting = line->free_at > u->at ? (line->free_at - u->at) * line->rate / 8e9 : 0;
        if (waiting > 0 && waiting + bytes + size > line->queue) break;
        bytes += size;
    }
    line->count.dropped += u->segments - kept;
    if (!kept) {
        give(u);
        return;
    }
    line->count.packets += kept;
    line->count.bytes += bytes;
    int last = unit_segment_size(u, kept - 1);
    unit_keep(u, kept);
    /* The first segments came before the last one, and were sent meanwhile where the line was free. */
    u->at = serve(line, u->at - (int64_t)((bytes - last) * 8e9 / line->rate), bytes);
    u->next = NULL;
    if (tails[u->to]) tails[u->to]->next = u;
    else heads[u->to] = u;
    tails[u->to] = u;
}

static void read_host(int host) {
    static burst b;
    for (int n = 0; n < BURST; n++) {
        if (!burst_read(&b, tun[host])) return;
        /* IPv4 to a host of this network, everything else is not ours to carry */
        int to = burst_to(&b, network);
        if (to >= 0 && to < hosts && to != host && tun[to] >= 0) enter(&b, host, to, now_ns());
    }
}

/* Move everything that is due; when the next thing is. */
static int64_t advance(void) {
    for (;;) {
        int64_t now = now_ns(), next = NEVER;
        int moved = 0;
        while (heap_size && heap[0]->at <= now) {
            arrive(pop());
            moved = 1;
        }
        for (int host = 0; host < hosts; host++) {
            unit *u;
            while ((u = heads[host]) && u->at <= now) {
                heads[host] = u->next;
                if (!heads[host]) tails[host] = NULL;
                if (unit_write(u, tun[host]) < 0 && errno != EAGAIN && errno != EIO)
                    fprintf(stderr, "emulator: host %d does not take a packet: %s\n", host, strerror(errno));
                give(u);
                moved = 1;
            }
            if (heads[host] && heads[host]->at < next) next = heads[host]->at;
        }
        if (heap_size && heap[0]->at < next) next = heap[0]->at;
        if (!moved) return next;
    }
}

/* ------------------------------------------------------------------ control */
typedef struct {
    int fd, used;
    char line[LINE];
} client;
static client clients[MAX_CLIENTS];

static void answer(int fd, const char *format, ...) {
    char text[1024];
    va_list list;
    va_start(list, format);
    int size = vsnprintf(text, sizeof text, format, list);
    va_end(list);
    if (write(fd, text, size) < 0) { /* the client has gone */
    }
}

static void print_count(FILE *out, const char *name, const counter *c) {
    fprintf(out, "\"%s\":{\"packets\":%llu,\"bytes\":%llu,\"dropped\":%llu,\"lost\":%llu}", name,
            (unsigned long long)c->packets, (unsigned long long)c->bytes, (unsigned long long)c->dropped,
            (unsigned long long)c->lost);
}

static void stats(int fd) {
    char *text = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&text, &size);
    if (!out) {
        answer(fd, "error no memory\n");
        return;
    }
    fprintf(out, "ok {\"overflow\":%llu,\"in_flight\":%d,\"hosts\":[", (unsigned long long)overflow, live);
    for (int i = 0; i < hosts; i++) {
        fprintf(out, "%s{", i ? "," : "");
        print_count(out, "up", &up[i].count);
        fputc(',', out);
        print_count(out, "down", &down[i].count);
        fputs(",\"paths\":{", out);
        for (int j = 0, first = 1; j < hosts; j++) {
            char name[16];
            if (j == i) continue;
            snprintf(name, sizeof name, "%d", j);
            if (!first) fputc(',', out);
            first = 0;
            print_count(out, name, &paths[i][j].count);
        }
        fputs("}}", out);
    }
    fputs("]}\n", out);
    fclose(out);
    for (size_t at = 0; at < size;) {
        ssize_t wrote = write(fd, text + at, size - at);
        if (wrote <= 0) break;
        at += wrote;
    }
    free(text);
}

static void reset(void) {
    memset(&overflow, 0, sizeof overflow);
    for (int i = 0; i < hosts; i++) {
        memset(&up[i].count, 0, sizeof(counter));
        memset(&down[i].count, 0, sizeof(counter));
        for (int j = 0; j < hosts; j++) memset(&paths[i][j].count, 0, sizeof(counter));
    }
}

static void set_rate(server *s, double rate) {
    int64_t now = now_ns();
    if (s->free_at > now) /* what waits goes at the new rate, as far as it has not been scheduled on */
        s->free_at = now + (int64_t)((s->free_at - now) * s->rate / rate);
    s->rate = rate;
}

static void obey(int fd, const char *line) {
    int i, j;
    double up_rate, down_rate;
    long long a, b, c;
    if (sscanf(line, "host %d up %lf down %lf upq %lld downq %lld", &i, &up_rate, &down_rate, &a, &b) == 5) {
        if (i < 0 || i >= hosts || !(up_rate >= 1) || !(down_rate >= 1) || a < 1 || b < 1) {
            answer(fd, "error no such host, or a rate or queue below 1\n");
            return;
        }
        set_rate(&up[i], up_rate);
        set_rate(&down[i], down_rate);
        up[i].queue = a;
        down[i].queue = b;
    } else if (sscanf(line, "path %d %d delay %lld jitter %lld loss %lld", &i, &j, &a, &b, &c) == 5) {
        if (i < 0 || i >= hosts || j < 0 || j >= hosts || i == j || a < 0 || b < 0 || c < 0 || c > 1000000000) {
            answer(fd, "error no such path, or a number out of range\n");
            return;
        }
        paths[i][j].delay = a;
        paths[i][j].jitter = b;
        paths[i][j].loss = (uint32_t)c;
    } else if (!strcmp(line, "stats")) {
        stats(fd);
        return;
    } else if (!strcmp(line, "reset")) {
        reset();
    } else if (!strcmp(line, "quit")) {
        stop = 1;
    } else {
        answer(fd, "error unknown command\n");
        return;
    }
    answer(fd, "ok\n");
}

static void hear(client *c) {
    ssize_t got = read(c->fd, c->line + c->used, sizeof c->line - 1 - c->used);
    if (got <= 0) {
        if (got < 0 && errno == EAGAIN) return;
        close(c->fd);
        c->fd = -1;
        return;
    }
    c->used += got;
    for (;;) {
        char *end = memchr(c->line, '\n', c->used);
        if (!end) break;
        *end = 0;
        obey(c->fd, c->line);
        int rest = c->used - (int)(end + 1 - c->line);
        memmove(c->line, end + 1, rest);
        c->used = rest;
    }
    if (c->used == sizeof c->line - 1) { /* no command is that long */
        close(c->fd);
        c->fd = -1;
    }
}

static void watch(int fd, uint32_t tag) {
    struct epoll_event event = {.events = EPOLLIN, .data.u32 = tag};
    if (epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &event)) fail("epoll_ctl");
}

/* -------------------------------------------------------------------- start */
static int open_tun(const char *space) {
    if (!strcmp(space, "-")) return -1;
    char name[256];
    snprintf(name, sizeof name, "/run/netns/%s", space);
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

enum { TIMER = 1000, LISTEN, CLIENT };

int main(int argc, char **argv) {
    if (argc < 6 || argc - 4 > MAX_HOSTS) {
        fprintf(stderr, "usage: emulator CONTROL SEED NETWORK NAMESPACE NAMESPACE... (at most %d)\n", MAX_HOSTS);
        return 2;
    }
    seed = strtoull(argv[2], NULL, 10);
    network = atoi(argv[3]);
    hosts = argc - 4;
    int home = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    for (int i = 0; i < hosts; i++) tun[i] = open_tun(argv[4 + i]);
    if (setns(home, CLONE_NEWNET)) fail("own namespace");
    close(home);
    for (int i = 0; i < hosts; i++) {
        up[i].rate = down[i].rate = 1e9;
        up[i].queue = down[i].queue = 1 << 18;
    }
    for (int i = 0; i < MAX_CLIENTS; i++) clients[i].fd = -1;

    struct sigaction act = {.sa_handler = on_signal};
    sigaction(SIGTERM, &act, NULL);
    sigaction(SIGINT, &act, NULL);
    signal(SIGPIPE, SIG_IGN);
    /* Late by a time slice would be late by more than many links' delay. Not permitted: go on without. */
    struct sched_param first = {.sched_priority = 10};
    sched_setscheduler(0, SCHED_RR, &first);

    int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (strlen(argv[1]) >= sizeof address.sun_path) {
        fprintf(stderr, "emulator: %s is too long for a socket\n", argv[1]);
        return 2;
    }
    strcpy(address.sun_path, argv[1]);
    unlink(argv[1]);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 8)) fail(argv[1]);

    epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    timer_fd = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC);
    watch(timer_fd, TIMER);
    watch(listener, LISTEN);
    for (int i = 0; i < hosts; i++)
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
        struct epoll_event events[MAX_HOSTS + 2 + MAX_CLIENTS];
        int count = epoll_wait(epoll_fd, events, MAX_HOSTS + 2 + MAX_CLIENTS, -1);
        for (int n = 0; n < count; n++) {
            uint32_t tag = events[n].data.u32;
            if (tag < TIMER) {
                read_host(tag);
            } else if (tag == TIMER) {
                uint64_t ticks;
                if (read(timer_fd, &ticks, sizeof ticks) > 0) armed = NEVER;
            } else if (tag == LISTEN) {
                int fd = accept4(listener, NULL, NULL, SOCK_CLOEXEC);
                int slot = 0;
                while (slot < MAX_CLIENTS && clients[slot].fd >= 0) slot++;
                if (fd >= 0 && slot == MAX_CLIENTS) close(fd);
                else if (fd >= 0) {
                    clients[slot].fd = fd;
                    clients[slot].used = 0;
                    watch(fd, CLIENT + slot);
                }
            } else if (clients[tag - CLIENT].fd >= 0) {
                hear(&clients[tag - CLIENT]);
            }
        }
    }
    unlink(argv[1]);
    return 0;
}
