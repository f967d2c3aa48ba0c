/* A skep that accepts --version and changes its unit, and fails as the macro FAULT says. */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { INSTALLER_FAILS, AGENT_EXITS, AGENT_HANGS };

int main(int count, char **arguments) {
    if (count < 2 || strcmp(arguments[1], "--version") == 0)
        return 0;
    if (strcmp(arguments[1], "system") == 0) {
        if (count > 2 && strcmp(arguments[2], "install") == 0)
            fputs("# broken\n", fopen("/usr/local/lib/systemd/system/skep-agent.service", "a"));
        return FAULT == INSTALLER_FAILS;
    }
    fputs("broken on purpose\n", stderr);
    while (FAULT == AGENT_HANGS && strcmp(arguments[1], "ps") != 0)
        pause();
    return 1;
}
