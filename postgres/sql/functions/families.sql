-- Families. A child's name is PARENT~TAG/KEY, or PARENT+TAG/KEY if the child is detached.

create or replace function handover.tag(run uuid) returns text language sql immutable as $$
    select right(run::text, 8)
$$;

create or replace function handover.is_child(name text) returns boolean language sql immutable as $$
    select name ~ '.[~+][0-9a-f]{8}/'
$$;

-- The parent's name, the mark and the tag, or null.
create or replace function handover.parent_of(name text) returns text[] language sql immutable as $$
    select case when handover.is_child(name) then regexp_match(name, '^(.+)([~+])([0-9a-f]{8})/') end
$$;

create or replace function handover.has_children(a_name text, a_run uuid) returns boolean language plpgsql stable set enable_seqscan = off as $$
declare
    prefix text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run);
begin
    return (select min(name) from handover.tasks where name >= prefix || '/' and name < prefix || '0') is not null;
end $$;

-- Whether an attached child's parent was cancelled. Such a child must not be retried.
create or replace function handover.has_cancelled_parent(a_name text) returns boolean language plpgsql stable set enable_seqscan = off as $$
declare
    family text[] := handover.parent_of(a_name);
begin
    if family is null or family[2] <> '~' then
        return false;
    end if;
    return exists (select from handover.tasks where name = handover.parent_row(family) and case when handover.tag(run) = family[3]
        then stage = 'cancelled' or cancelling is not null
        else handover.tag(previous_run) = family[3] and previous_stage = 'cancelled' end);
end $$;

-- Whether a run's cancel would reach a descendant. If so, the run takes a cancel even after it has failed.
create or replace function handover.has_open_descendants(a_name text, a_run uuid) returns boolean
language plpgsql stable set enable_seqscan = off as $$
declare
    low text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '/';
    high text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '0';
begin
    perform from handover.tasks
    where name >= low and name < high and substr(name, length(low)) !~ '[+][0-9a-f]{8}/' and (delete_after is null or undo is not null)
    order by name limit 1;
    return found;
end $$;
