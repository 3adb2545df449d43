// MPI ranks write interleaved records to one file with independent MPI-IO, as in the IO500's
// ior-hard. Each then checks the records of the next rank. Record N is filled with the word N + 1.
// Usage: ranks RECORD_BYTES RECORDS_PER_RANK PATH_FOR_RANK_0 PATH_FOR_RANK_1...

#include <mpi.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

// MPI_Barrier spins, which would take CPU time from the file system and add to the measured time.
static void sleeping_barrier(void) {
    MPI_Request request;
    int done = 0;
    MPI_Ibarrier(MPI_COMM_WORLD, &request);
    while (MPI_Test(&request, &done, MPI_STATUS_IGNORE), !done) {
        usleep(1000);
    }
}

int main(int argc, char **argv) {
    int rank, ranks;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    int bytes = atoi(argv[1]), words = bytes / 8, records = atoi(argv[2]);
    uint64_t *record = malloc(bytes), total = (uint64_t)records * ranks;

    MPI_File file;
    MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_ARE_FATAL);
    int mode = MPI_MODE_CREATE | MPI_MODE_RDWR;
    MPI_File_open(MPI_COMM_WORLD, argv[3 + rank], mode, MPI_INFO_NULL, &file);
    for (uint64_t number = rank; number < total; number += ranks) {
        for (int word = 0; word < words; word++) {
            record[word] = number + 1;
        }
        MPI_File_write_at(file, number * bytes, record, bytes, MPI_BYTE, MPI_STATUS_IGNORE);
    }

    // MPI guarantees that other ranks see the writes only after this sequence.
    MPI_File_sync(file);
    sleeping_barrier();
    MPI_File_sync(file);

    for (uint64_t number = (rank + 1) % ranks; number < total; number += ranks) {
        MPI_File_read_at(file, number * bytes, record, bytes, MPI_BYTE, MPI_STATUS_IGNORE);
        for (int word = 0; word < words; word++) {
            if (record[word] != number + 1) {
                fprintf(stderr, "rank %d read a wrong record %ju\n", rank, (uintmax_t)number);
                MPI_Abort(MPI_COMM_WORLD, 1);
            }
        }
    }
    sleeping_barrier();
    MPI_File_close(&file);
    return MPI_Finalize();
}
