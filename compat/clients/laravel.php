<?php
// Laravel's Redis queue with its default key names. Usage: laravel.php check PORT, or produce|work for compat/jobs.

use Illuminate\Container\Container;
use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Contracts\Queue\Job;
use Illuminate\Events\Dispatcher;
use Illuminate\Queue\Capsule\Manager;
use Illuminate\Queue\Worker;
use Illuminate\Queue\WorkerOptions;
use Illuminate\Redis\RedisManager;

foreach (['Bus', 'Events', 'Queue', 'Redis'] as $component) {
    require_once "Illuminate/$component/autoload.php";
}

// Seconds after which a reserved job is redelivered. The default is 90.
const RETRY_AFTER = 2;
const WAIT_SECONDS = 30;

function logEvent(string $event, int $number): void
{
    file_put_contents(getenv('JOBS_LOG'), "$event $number\n", FILE_APPEND);
}

class LoggedJob
{
    public function fire(Job $job, array $data): void
    {
        logEvent('done', $data['number']);
        $job->delete();
    }
}

// Fails as often as its data says.
class CheckedJob
{
    public static array $done = [];

    public function fire(Job $job, array $data): void
    {
        if ($job->attempts() <= ($data['failures'] ?? 0)) {
            throw new DomainException('not yet');
        }
        self::$done[] = $data['number'];
        $job->delete();
    }
}

class Reporter implements ExceptionHandler
{
    public function report(Throwable $e)
    {
        if (!$e instanceof DomainException) {
            fwrite(STDERR, $e->getMessage() . "\n");
        }
    }

    public function shouldReport(Throwable $e)
    {
        return true;
    }

    public function render($request, Throwable $e)
    {
        throw $e;
    }

    public function renderForConsole($output, Throwable $e)
    {
        throw $e;
    }
}

function connect(int $port): Manager
{
    $container = new Container();
    $server = ['host' => '127.0.0.1', 'port' => $port, 'database' => (int) getenv('JOBS_DATABASE')];
    $container->instance('redis', new RedisManager($container, 'phpredis', ['default' => $server]));
    $manager = new Manager($container);
    $settings = ['driver' => 'redis', 'queue' => 'default', 'retry_after' => RETRY_AFTER];
    $manager->addConnection($settings);
    $manager->addConnection($settings + ['block_for' => 1], 'blocking');
    return $manager;
}

function worker(Manager $manager): Worker
{
    return new Worker($manager->getQueueManager(), new Dispatcher(), new Reporter(), fn () => false);
}

function expect(mixed $actual, mixed $wanted): void
{
    if ($actual !== $wanted) {
        throw new RuntimeException(json_encode($actual) . ' instead of ' . json_encode($wanted));
    }
}

// Runs a worker until the queue is empty, and checks which jobs it did.
function expectJobs(Manager $manager, array $numbers, string $connection = 'default'): void
{
    CheckedJob::$done = [];
    $queue = $manager->getConnection($connection);
    for ($deadline = time() + WAIT_SECONDS; $queue->size() !== 0 && time() < $deadline; usleep(10_000)) {
        worker($manager)->runNextJob($connection, 'default', new WorkerOptions(sleep: 0, maxTries: 3));
    }
    expect([CheckedJob::$done, $queue->size()], [$numbers, 0]);
}

function check(Manager $manager): bool
{
    $queue = $manager->getConnection();
    $checks = [
        'jobs are done once each, in order' => function () use ($manager, $queue) {
            array_map(fn ($number) => $queue->push(CheckedJob::class, ['number' => $number]), range(0, 19));
            expect($queue->size(), 20);
            expectJobs($manager, range(0, 19));
        },
        'a delayed job and a failing one are done later' => function () use ($manager, $queue) {
            $queue->later(1, CheckedJob::class, ['number' => 1]);
            expectJobs($manager, [1], 'blocking');
            $queue->push(CheckedJob::class, ['number' => 2, 'failures' => 2]);
            expectJobs($manager, [2]);
        },
        'the job of a dead worker is redelivered' => function () use ($manager, $queue) {
            $queue->push(CheckedJob::class, ['number' => 3]);
            expect($queue->pop()?->attempts(), 1);
            expectJobs($manager, [3]);
        },
        'a queue is filled in bulk and cleared' => function () use ($queue) {
            $queue->bulk(array_fill(0, 5, CheckedJob::class), ['number' => 4]);
            expect([$queue->clear('default'), $queue->size()], [5, 0]);
        },
    ];
    $hasPassed = true;
    foreach ($checks as $name => $check) {
        try {
            $queue->getConnection()->flushdb();
            $check();
            echo "pass $name\n";
        } catch (Throwable $e) {
            echo "fail $name: {$e->getMessage()}\n";
            $hasPassed = false;
        }
    }
    return $hasPassed;
}

// Each job gets a new connection, as in a web request.
function produce(int $port): void
{
    while (($line = fgets(STDIN)) !== false) {
        try {
            $queue = connect($port)->getConnection();
            $queue->push(LoggedJob::class, ['number' => (int) $line]);
            // phpredis throws for most error replies, but returns false for those that start with ERR.
            expect($queue->getConnection()->getLastError(), null);
            logEvent('queued', (int) $line);
        } catch (RedisException | RuntimeException $e) {
            fwrite(STDERR, $e->getMessage() . "\n");
        }
    }
}

$port = (int) ($argv[2] ?? getenv('JOBS_PORT'));
match ($argv[1]) {
    'check' => exit(check(connect($port)) ? 0 : 1),
    'produce' => produce($port),
    'work' => exit(worker(connect($port))->daemon('default', 'default', new WorkerOptions(sleep: 0.2, maxTries: 0))),
};
