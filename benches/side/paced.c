// An open-loop load generator: it sends requests at a fixed rate without waiting for replies. Latency is
// measured from a request's scheduled send time, so a server pause counts toward the latency of every request
// that was scheduled during the pause. This avoids coordinated omission, the error of a client that stops
// measuring while the server is slow (Tene, "How NOT to Measure Latency").
//
//   paced RATE REQUESTS KEYS REQUEST PORT...
//
// Sends the RESP command REQUEST a total of REQUESTS times, at RATE requests per second, over connections
// that are spread across the given ports. Each `__rand_int__` in REQUEST is replaced by a random number below
// KEYS. Replies are parsed line by line, so a value in a reply must not contain a line break, and must not
// begin with `$`, `*` or `-`.
//
// Prints the p50, p99 and p99.9 latencies in milliseconds.

#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

// An epoll event identifies its source by a number: either the index of a client, or `TIMER` for the timer.
// `TICK_NS` is the interval of the timer. `DIGITS` is the length of `__rand_int__`, and of the number that
// replaces it.
enum { CLIENTS = 48, TIMER = CLIENTS, TICK_NS = 200000, DIGITS = 12 };

static struct client {
  int socket;
  long awaited;  // Sequence number of this client's oldest request that has no reply yet.
  long lines;    // Number of lines still expected in that reply. Grows with each array or bulk header.
  size_t column; // Number of bytes of the current line that are stored in `line`.
  char line[80];
} clients[CLIENTS];

static long rate, completed;
static int64_t start_ns, *latencies;

static int64_t now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * 1000000000LL + time.tv_nsec;
}

// The time at which request number `request` is due to be sent, rounded down to a tick of the timer.
static int64_t scheduled_ns(long request) { return start_ns + request * (1000000000LL / TICK_NS) / rate * TICK_NS; }

static void receive(struct client *client) {
  static char bytes[1 << 16];
  ssize_t count = read(client->socket, bytes, sizeof bytes);
  if (count <= 0) errx(1, "the server has closed a connection");
  for (char *byte = bytes, *line = client->line; byte < bytes + count; byte++) {
    if (client->column < sizeof client->line - 1) line[client->column++] = *byte;
    if (*byte != '\n') continue;
    line[client->column] = 0;
    client->column = 0;
    if (line[0] == '-') errx(1, "error reply: %s", line);
    if (line[1] != '-') client->lines += line[0] == '*' ? atol(line + 1) : line[0] == '$';
    if (--client->lines > 0) continue;
    latencies[completed++] = now() - scheduled_ns(client->awaited);
    client->awaited += CLIENTS;
    client->lines = 1;
  }
}

static void send_request(int socket, const char *pattern, char *request, long keys) {
  for (const char *match = pattern; (match = strstr(match, "__rand_int__")); match += DIGITS)
    for (long key = random() % keys, digit = DIGITS; digit--; key /= 10) request[match - pattern + digit] = '0' + key % 10;
  if (write(socket, request, strlen(request)) < 0) err(1, "write");
}

static int connect_to(int port) {
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
  int fd = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
  char pong[7];
  if (connect(fd, (struct sockaddr *)&address, sizeof address)) err(1, "connect");
  setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
  if (write(fd, "PING\r\n", 6) < 0 || recv(fd, pong, sizeof pong, MSG_WAITALL) < 0) err(1, "PING");
  return fd;
}

static int ascending(const void *a, const void *b) { return (*(int64_t *)a > *(int64_t *)b) - (*(int64_t *)a < *(int64_t *)b); }

int main(int argc, char **argv) {
  if (argc < 6) errx(2, "usage: paced RATE REQUESTS KEYS REQUEST PORT...");
  long requests = atol(argv[2]), keys = atol(argv[3]), sent = 0;
  char *request = strdup(argv[4]);
  int events = epoll_create1(0), timer = timerfd_create(CLOCK_MONOTONIC, 0);
  rate = atol(argv[1]);
  latencies = calloc(requests, sizeof *latencies);
  for (int i = 0; i < CLIENTS; i++) {
    clients[i] = (struct client){.socket = connect_to(atoi(argv[5 + i % (argc - 5)])), .awaited = i, .lines = 1};
    epoll_ctl(events, EPOLL_CTL_ADD, clients[i].socket, &(struct epoll_event){EPOLLIN, {.u32 = i}});
  }
  epoll_ctl(events, EPOLL_CTL_ADD, timer, &(struct epoll_event){EPOLLIN, {.u32 = TIMER}});
  srandom(start_ns = now());
  timerfd_settime(timer, 0, &(struct itimerspec){{0, TICK_NS}, {0, TICK_NS}}, NULL);
  while (completed < requests) {
    struct epoll_event ready[CLIENTS + 1];
    for (int64_t until = now(); sent < requests && scheduled_ns(sent) <= until; sent++) send_request(clients[sent % CLIENTS].socket, argv[4], request, keys);
    for (int i = epoll_wait(events, ready, CLIENTS + 1, -1); i-- > 0;) {
      uint64_t ticks;
      if (ready[i].data.u32 != TIMER) receive(&clients[ready[i].data.u32]);
      else if (read(timer, &ticks, sizeof ticks) < 0) err(1, "timer");
    }
  }
  qsort(latencies, requests, sizeof *latencies, ascending);
  printf("%f %f %f\n", latencies[requests / 2] / 1e6, latencies[requests * 99 / 100] / 1e6, latencies[requests * 999 / 1000] / 1e6);
}
