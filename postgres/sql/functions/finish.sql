-- Ending runs.

-- Ends rows that the caller has locked.
create or replace function handover.finish(names text[], stages text[], outputs bytea[], errors text[], retentions interval[])
returns void language plpgsql as $$
declare
    has_freed boolean;
    awaited text[];
begin
    with ended as (
        update handover.tasks t
        set stage = e.stage, output = e.output, error = e.error, dismissed = false, keeper = null, held = false,
            state = case when e.stage = 'failed' then t.state
                when e.stage = 'cancelled' and t.state is not null then handover.remains(t.name, t.state) end,
            undo = case when e.stage = 'failed' then nullif(t.undo, 'done') end,
            delete_after = case when e.stage = 'failed' and t.undo <> 'done' then handover.never()
                when e.stage = 'cancelled' then clock_timestamp() + handover.retention_of(t.kind, e.retention)
                else clock_timestamp() + e.retention end,
            wake_at = null, quarantine = null, cancelling = null, command = null, ended_ms = handover.unix_ms(clock_timestamp())
        from unnest(names, stages, outputs, errors, retentions) e (name, stage, output, error, retention)
        where t.name = any (names) and t.name = e.name collate "C"
        returning t.name, t.limit_key, t.waiters
    ), freed as (
        insert into handover.freed (limit_key) select distinct limit_key from ended where limit_key is not null returning 1
    ), followed as (
        insert into handover.chores (what, name) select 'follow_up', name from handover.follow_ups where name = any (names)
    )
    select exists (select from freed), (select array_agg(name) from ended where waiters is not null) into has_freed, awaited;
    if awaited is not null then
        perform handover.tell_waiters(awaited);
    end if;
    if has_freed then
        perform handover.notify();
    end if;
end $$;

-- Serves each request in which a holder finishes a run that has no key and no waiter, and returns
-- their positions in the batch. The result is that of handover.checkpoint, in about half the time.
create or replace function handover.finish_plain_runs(
    me text, generation bigint, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[],
    states bytea[], outputs bytea[], more text[]
) returns integer[] language plpgsql as $$
declare
    positions integer[];
    ended text[];
begin
    with rows_ as (
        update handover.tasks t
        set stage = 'finished', output = e.output, state = e.state, error = null, dismissed = false, keeper = null, held = false,
            undo = null, delete_after = clock_timestamp() + handover.retention(e.more_::jsonb),
            quarantine = null, cancelling = null, command = null, ended_ms = handover.unix_ms(clock_timestamp())
        from (
            select w.*, row_.ctid as place
            from unnest(ops, names, runs, leases, epochs, states, outputs, more) with ordinality w (op, name, run, lease, epoch, state, output, more_, at),
                lateral (
                    select ctid from handover.tasks r
                    where r.name = w.name collate "C" and (r.run, r.owner, r.lease, r.epoch) = (w.run, me, w.lease, w.epoch)
                        and r.held and r.delete_after is null and r.limit_key is null and r.waiters is null
                    for update skip locked
                ) row_
            where w.op = 'finished' and w.epoch >> 40 = generation offset 0
        ) e
        where t.ctid = e.place
        returning e.at, e.name
    )
    select array_agg(at), array_agg(name) into positions, ended from rows_;
    -- With a new snapshot, which has all that was committed before the rows were locked.
    insert into handover.chores (what, name) select 'follow_up', name from handover.follow_ups where name = any (ended);
    perform handover.close_inboxes(ended);
    return positions;
end $$;

-- A follow-up that an open transaction has locked is being requested again, after the cancellation.
create or replace function handover.drop_follow_ups(names text[]) returns void language plpgsql as $$
begin
    delete from handover.follow_ups where name = any (array(
        select name from handover.follow_ups where name = any (names) for update skip locked));
    if found then
        perform handover.tell_waiters(names);
    end if;
end $$;

-- Ends locked rows as cancelled, and leaves a notice for each keeper except `informed`. A run with
-- undos does not end yet.
create or replace function handover.finish_cancelled(names text[], retention interval, informed text) returns void language plpgsql as $$
declare
    undoing tid[];
begin
    select array_agg(ctid) filter (where undo is not null), array_agg(name) filter (where undo is null)
    into undoing, names from handover.tasks where name = any (names);
    if undoing is not null then
        perform handover.request_undo(undoing, retention);
    end if;
    if names is null then
        return;
    end if;
    insert into handover.notices (keeper, name, run)
    select keeper, name, run from handover.tasks where name = any (names) and coalesce(keeper <> informed, keeper is not null)
    union all
    -- A paused run has no keeper while all nodes are full, and any of them may have it in memory.
    select s.session, name, run from handover.tasks, handover.sessions s
    where name = any (names) and paused and keeper is null and wake_at is null and stage = 'started' and informed is null;
    if found then
        perform handover.notify();
    end if;
    perform handover.finish(names, array_fill('cancelled'::text, array[cardinality(names)]), null, null,
        array_fill(retention, array[cardinality(names)]));
end $$;

-- Cancels up to `most` attached descendants of a run. Returns their number, and whether all are cancelled.
create or replace function handover.cancel_descendants(a_name text, a_run uuid, retention interval, most integer, out ended integer, out is_done boolean)
language plpgsql as $$
declare
    -- '0' is the character after '/'.
    low text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '/';
    high text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '0';
    detached constant text := '[+][0-9a-f]{8}/';
    names text[];
begin
    names := array(
        select name from handover.tasks
        where name >= low and name < high and substr(name, length(low)) !~ detached
            and case when undo is null then delete_after is null else command is distinct from 'cancel' end
        order by name limit most for update skip locked);
    ended := cardinality(names);
    if ended > 0 then
        perform handover.drop_follow_ups(names), handover.finish_cancelled(names, retention, null);
    end if;
    -- A new snapshot, which has the children that were created before their parents were locked.
    perform from handover.tasks
    where name >= low and name < high and substr(name, length(low)) !~ detached
            and case when undo is null then delete_after is null else command is distinct from 'cancel' end
    order by name limit 1;
    is_done := not found;
end $$;

-- Gives a cancel to the held descendants that `cancel_descendants` cannot lock. A task whose fenced
-- transactions follow each other would otherwise never be found unlocked.
create or replace function handover.stop_descendants(a_name text, a_run uuid, retention interval, most integer) returns void language plpgsql as $$
declare
    low text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '/';
    high text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '0';
    names text[];
begin
    names := array(
        select name from handover.tasks
        where name >= low and name < high and delete_after is null and substr(name, length(low)) !~ '[+][0-9a-f]{8}/'
            and held and cancelling is null
        order by name limit most for no key update skip locked);
    perform handover.drop_follow_ups(names);
    with commanded as (
        update handover.tasks
        set cancelling = retention, command = 'cancel', command_version = handover.next_version(command_version, 'cancel'), paused = false,
            commands = handover.with_command(commands, 'cancel')
        where name = any (names) returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform handover.notify() where found;
end $$;

-- Cancels some descendants of a locked run now, and leaves the others to the polls.
create or replace function handover.cascade(a_name text, a_run uuid, a_retention interval, most integer) returns void language plpgsql as $$
declare
    level text := current_setting('transaction_isolation');
    is_done boolean := false;
begin
    -- The snapshot of a stricter isolation level may lack children, so a poll always looks again. A
    -- serializable search would conflict with calls for other tasks.
    if level = 'repeatable read' then
        begin
            perform handover.cancel_descendants(a_name, a_run, a_retention, most);
        exception when serialization_failure then
            -- A child has changed since the snapshot.
        end;
    elsif level <> 'serializable' then
        is_done := (handover.cancel_descendants(a_name, a_run, a_retention, most)).is_done;
    end if;
    if not is_done then
        insert into handover.chores (what, name, run, retention) values ('cancel', a_name, a_run, a_retention);
    end if;
end $$;

-- Cancels a locked run for a node. The session `informed` reads the answer, and needs no notice.
create or replace function handover.cancel_run(a_name text, a_run uuid, retention interval, informed text) returns void language plpgsql as $$
begin
    -- A follow-up of a run that is being cancelled was requested after the cancellation.
    if (select cancelling is null from handover.tasks where name = a_name) then
        perform handover.drop_follow_ups(array[a_name]);
    end if;
    perform handover.finish_cancelled(array[a_name], retention, informed);
    perform handover.cascade(a_name, a_run, retention, 50);
end $$;
