// A closed-loop load generator for requests that consist of several commands.
//
//   pipelined CONNECTIONS SECONDS DEPTH KEYS UNIT UNIT_REPLIES TRAILER PORT...
//
// UNIT is a sequence of UNIT_REPLIES commands in RESP. Each connection repeatedly sends a batch of DEPTH
// units, followed by the command TRAILER unless that is empty, and waits for all replies. The connections are
// spread across the ports. These placeholders in UNIT are replaced by numbers of the same length:
//
//   __unit_key__      a random number below KEYS, the same throughout a unit
//   __rand_int__      a random number below KEYS, a new one for each occurrence
//   __serial_num__    a number that increases with each unit, also from one run to the next
//
// Prints the number of units, the elapsed seconds, the number of error replies, and the first error.

#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { INPUT_BYTES = 1 << 20, PLACEHOLDERS_MAX = 256, EVENTS_MAX = 256, TIMEOUT_MS = 30000 };
enum kind { UNIT_KEY, RANDOM, SERIAL, KINDS };
static const char *const NAMES[KINDS] = {"__unit_key__", "__rand_int__", "__serial_num__"};
// Gives every serial number 14 digits without leading zeros.
static const long SERIAL_MIN = 10000000000000;

struct client {
  int socket;
  long awaited; // Replies that are missing from the current batch, including the elements of open arrays.
  size_t length;
  char input[INPUT_BYTES];
};

static struct placeholder { enum kind kind; size_t offset, digits; } placeholders[PLACEHOLDERS_MAX];
static long placeholder_count, depth, keys, serial, unit_bytes, batch_bytes, batch_replies, errors;
static char *batch, first_error[200];

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static void prepare_batch(const char *unit, long unit_replies, const char *trailer) {
  unit_bytes = strlen(unit);
  batch_bytes = depth * unit_bytes + strlen(trailer);
  batch_replies = depth * unit_replies + (*trailer != 0);
  char *end = batch = malloc(batch_bytes + 1);
  for (long i = 0; i < depth; i++) end = stpcpy(end, unit);
  strcpy(end, trailer);
  for (enum kind kind = 0; kind < KINDS; kind++)
    for (const char *match = unit; (match = strstr(match, NAMES[kind])); match++) {
      if (placeholder_count == PLACEHOLDERS_MAX) errx(2, "too many placeholders");
      placeholders[placeholder_count++] = (struct placeholder){kind, match - unit, strlen(NAMES[kind])};
    }
}

static void send_batch(struct client *client) {
  for (char *unit = batch; unit < batch + depth * unit_bytes; unit += unit_bytes, serial++) {
    long key = random() % keys;
    for (struct placeholder *at = placeholders; at < placeholders + placeholder_count; at++) {
      long number = at->kind == UNIT_KEY ? key : at->kind == RANDOM ? random() % keys : serial;
      for (size_t digit = at->digits; digit--; number /= 10) unit[at->offset + digit] = '0' + number % 10;
    }
  }
  client->awaited = batch_replies;
  if (write(client->socket, batch, batch_bytes) != batch_bytes) err(1, "write");
}

static void receive(struct client *client) {
  ssize_t count = read(client->socket, client->input + client->length, INPUT_BYTES - client->length);
  if (count <= 0) errx(1, "the server has closed a connection");
  char *line = client->input, *end = line + client->length + count, *next;
  for (; (next = memchr(line, '\n', end - line)); line = next + 1, client->awaited--) {
    long length = *line == '$' || *line == '*' ? atol(line + 1) : -1;
    if (*line == '$' && length >= 0 && (next += length + 2) >= end) break;
    if (*line == '*' && length > 0) client->awaited += length;
    if (*line == '-' && errors++ == 0) snprintf(first_error, sizeof first_error, "%.*s", (int)(next - line - 1), line);
  }
  client->length = end - line;
  memmove(client->input, line, client->length);
}

static int connect_to(int port) {
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
  int fd = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
  if (connect(fd, (struct sockaddr *)&address, sizeof address)) err(1, "connect");
  setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
  return fd;
}

int main(int argc, char **argv) {
  if (argc < 9) errx(2, "usage: pipelined CONNECTIONS SECONDS DEPTH KEYS UNIT UNIT_REPLIES TRAILER PORT...");
  int active = atoi(argv[1]), events = epoll_create1(0);
  struct client *clients = calloc(active, sizeof *clients);
  depth = atol(argv[3]);
  keys = atol(argv[4]);
  srandom(serial = SERIAL_MIN + now() * 1e6);
  prepare_batch(argv[5], atol(argv[6]), argv[7]);
  for (int i = 0; i < active; i++) {
    clients[i].socket = connect_to(atoi(argv[8 + i % (argc - 8)]));
    epoll_ctl(events, EPOLL_CTL_ADD, clients[i].socket, &(struct epoll_event){EPOLLIN, {.ptr = &clients[i]}});
  }
  double start = now(), deadline = start + atof(argv[2]);
  long units = 0;
  for (int i = 0; i < active; i++) send_batch(&clients[i]);
  while (active > 0) {
    struct epoll_event ready[EVENTS_MAX];
    int count = epoll_wait(events, ready, EVENTS_MAX, TIMEOUT_MS);
    if (count == 0) errx(1, "the server does not reply");
    for (int i = 0; i < count; i++) {
      struct client *client = ready[i].data.ptr;
      receive(client);
      if (client->awaited > 0) continue;
      units += depth;
      if (now() < deadline) send_batch(client);
      else active--;
    }
  }
  printf("%ld %f %ld %s\n", units, now() - start, errors, first_error);
}
